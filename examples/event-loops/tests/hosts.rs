//! Runs the step driver on the ready-made host, against real servers.

use std::net::TcpListener;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use tenure_blocking::{Config, SystemHost, step_driver};
use tenure_core::redis::ConnectionEvent;
use tenure_core::replicas::Replicas;
use tenure_core::{
    Answer, Driver, EventKind, LeaseConfig, LeaseId, Options, Sleep, Step, Wait, WriteError,
    WriteResult,
};
use tenure_support::wait::LONG;
use tenure_support::{
    Authority, Cluster, Failure, Sentinels, Server, ServerVersion, assert_in_time,
};

type Outcome<T = ()> = Result<T, Failure>;

const FENCED: Options = Options {
    fence_above: Some(0),
    ..Options::NONE
};
const REPLICATED: Options = Options {
    replicas: Some(Replicas {
        count: 1,
        within_ms: 2_000,
        on_disk: false,
    }),
    ..Options::NONE
};
const DONE: Answer = Answer::Written(WriteResult::Done);

fn version() -> Outcome<ServerVersion> {
    Ok(ServerVersion::selected().pop().ok_or("no server")?)
}

fn driver(url: &str) -> Outcome<Driver<SystemHost>> {
    Ok(step_driver(&Config::from_url(url)?)?)
}

fn request(driver: &mut Driver<SystemHost>, name: &str, options: Options) -> Outcome<LeaseId> {
    let lease = LeaseConfig::new(Duration::from_mins(1));
    Ok(driver.acquire(name, lease, Wait::Forever, options)?)
}

/// Takes steps until `is_last` accepts one. Returns the number of sleeps.
fn run_with(
    driver: &mut Driver<SystemHost>,
    mut sleep: impl FnMut(&mut SystemHost, Sleep),
    mut is_last: impl FnMut(Step) -> bool,
) -> Outcome<u32> {
    let began = Instant::now();
    let mut sleeps = 0;
    while began.elapsed() < LONG {
        match driver.step() {
            Step::Sleep(mut how) => {
                sleeps += 1;
                how.at_most = how.at_most.min(LONG);
                sleep(driver.host_mut(), how);
            }
            step => {
                if is_last(step) {
                    return Ok(sleeps);
                }
            }
        }
    }
    Err("the expected step has not come".into())
}

fn run(driver: &mut Driver<SystemHost>, is_last: impl FnMut(Step) -> bool) -> Outcome<u32> {
    run_with(driver, SystemHost::sleep, is_last)
}

fn is_grant(step: Step) -> bool {
    matches!(step, Step::Lock(event) if matches!(event.kind, EventKind::Acquired { .. }))
}

fn hold(driver: &mut Driver<SystemHost>, name: &str) -> Outcome<LeaseId> {
    let lock = request(driver, name, FENCED)?;
    run(driver, is_grant)?;
    Ok(lock)
}

/// Returns the next `count` answers. An error is its text.
fn answers(driver: &mut Driver<SystemHost>, count: usize) -> Outcome<Vec<Result<Answer, String>>> {
    let mut answers = Vec::new();
    run(driver, |step| {
        if let Step::Query(done) = step {
            answers.push(done.result.map_err(|it| it.to_string()));
        }
        answers.len() == count
    })?;
    Ok(answers)
}

#[test]
fn tls_takes_many_requests_and_only_the_right_certificate() -> Outcome {
    let authority = Authority::new()?;
    let certificate = authority.server(&["localhost"])?;
    let server = Server::setup(version()?).tls(&certificate, &authority, "no");
    let server = server.start()?;
    let start = |host: &str, authority: &Authority| {
        let file = authority.write(server.folder(), "trusted.pem")?;
        driver(&format!(
            "rediss://{host}:{}?ca={}",
            server.port(),
            file.display()
        ))
    };
    for (host, authority) in [
        ("localhost", &Authority::named("other")?),
        ("127.0.0.1", &authority),
    ] {
        let mut driver = start(host, authority)?;
        request(&mut driver, "a", Options::NONE)?;
        run(
            &mut driver,
            |step| matches!(step, Step::Lock(event) if format!("{:?}", event.kind).contains("TlsRefused")),
        )?;
    }

    let mut driver = start("localhost", &authority)?;
    for number in 0..2_000 {
        request(&mut driver, &number.to_string(), Options::NONE)?;
    }
    let mut grants = 0;
    run(&mut driver, |step| {
        grants += u32::from(is_grant(step));
        grants == 2_000
    })?;
    assert_eq!(server.client()?.keys()?.len(), 2_000);
    Ok(())
}

#[test]
fn host_sleeps_while_the_server_does_not_answer_its_handshake() -> Outcome {
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("rediss://{}?connect_timeout=300ms", silent.local_addr()?);
    let sleeps = run(&mut driver(&url)?, |step| {
        matches!(step, Step::Connection(_))
    })?;
    assert!(sleeps < 20, "{sleeps}");
    Ok(())
}

/// Each wait ignores the driver's timeout, so a missed event hangs the loop.
#[test]
fn loop_can_sleep_step_in_frames_or_watch_one_descriptor() -> Outcome {
    let all = Sentinels::start(version()?)?;
    let url = all.url().replace("127.0.0.1", "localhost");
    let is_free = |how: Sleep| how.at_most.is_zero();
    for way in ["sleep", "frames", "descriptor"] {
        let mut driver = driver(&url)?;
        let (mut poll, mut events) = (mio::Poll::new()?, mio::Events::with_capacity(1));
        if way == "descriptor" {
            let source = &mut SourceFd(&driver.host().as_raw_fd());
            (poll.registry()).register(source, mio::Token(0), mio::Interest::READABLE)?;
        }
        let wait = |host: &mut SystemHost, mut how: Sleep| match way {
            _ if is_free(how) => {}
            "frames" => std::thread::yield_now(),
            "sleep" => {
                how.at_most = LONG;
                host.sleep(how);
            }
            _ => poll.poll(&mut events, Some(LONG)).unwrap(),
        };
        request(&mut driver, way, Options::NONE)?;
        run_with(&mut driver, wait, is_grant)?;
    }
    Ok(())
}

#[test]
fn wake_before_a_step_ends_the_next_sleep() -> Outcome {
    let server = Server::start(version()?, &[])?;
    let mut driver = driver(&server.url())?;
    hold(&mut driver, "a")?;
    // From now on, each step takes the events.
    driver.host().as_raw_fd();
    driver.host().waker().wake();
    let mut how = loop {
        if let Step::Sleep(how) = driver.step() {
            break how;
        }
    };
    how.at_most = 2 * LONG;
    let began = Instant::now();
    driver.host_mut().sleep(how);
    assert!(began.elapsed() < LONG);
    Ok(())
}

#[test]
fn write_obeys_the_replicas_of_the_url_with_one_wait_for_a_batch() -> Outcome {
    let server = Server::start(version()?, &[])?;
    let replica = server.start_replica()?;
    let mut driver = driver(&format!("{}?replicas=1&reply_timeout=2s", server.url()))?;
    let lock = hold(&mut driver, "a")?;
    let waits = server.client()?.calls("wait")?;
    for number in 0..10 {
        driver.fenced_write(lock, number.to_string(), "old")?;
    }
    assert_in_time!(answers(&mut driver, 10)? == vec![Ok(DONE); 10]);
    assert_in_time!(server.client()?.calls("wait")? == waits + 1);
    assert!(replica.client()?.exists("9")?);

    drop(replica);
    driver.fenced_write(lock, "0", "new")?;
    assert!(answers(&mut driver, 1)?[0].is_err());
    Ok(())
}

#[test]
fn cluster_refuses_another_slot_and_no_read_overtakes_a_write_in_a_moving_one() -> Outcome {
    let cluster = Cluster::setup(version()?).shape(3, 0).start()?;
    let mut driver = driver(&cluster.url())?;
    let lock = hold(&mut driver, "a")?;
    assert_eq!(
        driver.fenced_write(lock, "data", ""),
        Err(WriteError::OtherSlot)
    );

    let (slot, from) = (cluster.slot("lock:a")?, cluster.owner("lock:a")?);
    let to = (from + 1) % 3;
    cluster.open_slot(slot, from, to)?;
    let key = driver.data_key("a", "data")?;
    assert_eq!(key, b"lock:{lock:a}:data:data");
    driver.fenced_write(lock, &key, "new")?;
    driver.fenced_read(&key);
    // The source refuses the write, because it lacks the key of the data.
    while let Step::Sleep(_) = driver.step()
        && !cluster
            .node(from)
            .client()?
            .info("errorstats")?
            .contains("TRYAGAIN")
    {}
    cluster.close_slot(slot, from, to)?;
    let answers = answers(&mut driver, 2)?;
    assert_in_time!(answers[0].is_ok(), "{answers:?}");
    assert_eq!(
        answers,
        [DONE, Answer::Value(Some(b"new"[..].into()))].map(Ok)
    );
    Ok(())
}

#[test]
fn requests_that_wait_for_a_missing_replica_cost_no_other_lock() -> Outcome {
    let server = Server::start(version()?, &[])?;
    let mut driver = driver(&server.url())?;
    run(&mut driver, |step| {
        matches!(step, Step::Connection(ConnectionEvent::Up(_)))
    })?;
    let lease = LeaseConfig::new(Duration::from_secs(3));
    let plain = driver.acquire("plain", lease, Wait::Now, Options::NONE)?;
    for name in ["a", "b", "c", "d"] {
        request(&mut driver, name, REPLICATED)?;
    }
    let mut events = 0;
    run(&mut driver, |step| {
        let Step::Lock(event) = step else {
            return false;
        };
        events += 1;
        assert_eq!(event.id, plain);
        events == 4 || matches!(event.kind, EventKind::Lost { .. })
    })?;
    assert_in_time!(driver.is_held(plain));
    assert!(server.client()?.calls("wait")? > 1);
    Ok(())
}

#[test]
fn request_with_replicas_also_waits_after_a_restart() -> Outcome {
    let server = Server::start(version()?, &[])?;
    let lease = Duration::from_hours(1);
    let mut driver = driver(&server.url())?.with_wait_after_restart(lease);
    driver.acquire("a", LeaseConfig::new(lease), Wait::Now, REPLICATED)?;
    run(&mut driver, |step| matches!(step, Step::Lock(_)))?;
    assert_eq!(server.client()?.calls("set")?, 0);
    Ok(())
}
