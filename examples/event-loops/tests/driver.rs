//! Tests what a sharded worker needs of the driver, on a real server.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use tenure_client::{Config, LockOptions};
use tenure_core::error::Failure as Why;
use tenure_core::names::QUEUE_SUFFIX;
use tenure_core::{
    Answer, Driver, EventKind, LeaseConfig, LeaseId, Names, Options, Query, Sharing, Step, Wait,
    WriteError, WriteResult,
};
use tenure_event_loops::TcpHost;
use tenure_support::{Cut, Proxy, Server, ServerVersion, Side, wait_until};

const FENCED: Options = Options {
    fence_above: Some(0),
    ..Options::NONE
};
const DONE: Result<Answer, Why> = Ok(Answer::Written(WriteResult::Done));

struct Scene {
    server: Server,
    proxy: Proxy,
    driver: Driver<TcpHost>,
    events: Vec<EventKind>,
    answers: Vec<Result<Answer, Why>>,
}

impl Scene {
    fn new() -> Scene {
        let server = Server::start(ServerVersion::selected()[0], &[]).unwrap();
        let proxy = Proxy::start(server.addr()).unwrap();
        let config = Config::from_url("redis://a?connect_timeout=1m&reply_timeout=1m").unwrap();
        let driver = config
            .step_driver(TcpHost::new(proxy.addr()).unwrap())
            .unwrap();
        Scene {
            server,
            proxy,
            driver,
            events: Vec::new(),
            answers: Vec::new(),
        }
    }

    fn step_until(&mut self, is_done: impl Fn(&mut Scene) -> bool) {
        wait_until("the driver gets there", || {
            loop {
                match self.driver.step() {
                    Step::Lock(event) => self.events.push(event.kind),
                    Step::Query(done) => self.answers.push(done.result.map_err(|it| it.failure)),
                    Step::Sleep(_) => return is_done(self),
                    _ => {}
                }
            }
        });
    }

    fn request(&mut self, options: Options) -> LeaseId {
        let lease = LeaseConfig::new(Duration::from_mins(10));
        self.driver
            .acquire("a", lease, Wait::Forever, options)
            .unwrap()
    }

    fn hold(&mut self, options: Options) -> LeaseId {
        let lock = self.request(options);
        self.step_until(|it| it.driver.is_held(lock));
        lock
    }
}

#[test]
fn release_of_a_waiting_request_reports_nothing() {
    let mut scene = Scene::new();
    scene
        .server
        .client()
        .unwrap()
        .set("lock:a", "other", None)
        .unwrap();
    let lock = scene.request(FENCED);
    scene.step_until(|it| it.driver.leases().has_waiters_in_backoff());
    scene.driver.release(lock);
    scene.step_until(|it| it.driver.is_idle());
    assert_eq!(scene.events, []);
}

#[test]
fn release_never_overtakes_a_write_and_the_next_holder_reads_the_last() {
    let mut scene = Scene::new();
    for (round, loses_connection) in [false, true].into_iter().enumerate() {
        let lock = scene.hold(FENCED);
        scene.answers.clear();
        scene.proxy.discard(Side::ToServer, loses_connection);
        scene.driver.fenced_write(lock, "data", "old").unwrap();
        scene.step_until(|_| true);
        scene
            .driver
            .fenced_write(lock, "data", round.to_string())
            .unwrap();
        scene.driver.release(lock);
        assert_eq!(scene.driver.fence(lock), None);
        assert_eq!(
            scene.driver.fenced_write(lock, "data", "late"),
            Err(WriteError::Released)
        );
        if loses_connection {
            scene.proxy.cut(Cut::Reset);
            scene.proxy.discard(Side::ToServer, false);
        }

        let next = scene.hold(FENCED);
        scene.driver.fenced_read("data");
        scene.driver.release(next);
        scene.step_until(|it| it.driver.is_idle());
        let last = Answer::Value(Some(round.to_string().into_bytes().into()));
        assert_eq!(scene.answers, [DONE, DONE, Ok(last)]);
    }
}

#[test]
fn write_needs_a_granted_fence_and_is_refused_by_the_server_after_a_loss() {
    let mut scene = Scene::new();
    let plain = scene.hold(Options::NONE);
    let lock = scene.request(FENCED);
    for id in [plain, lock] {
        assert_eq!(
            scene.driver.fenced_write(id, "data", ""),
            Err(WriteError::NoFence)
        );
    }
    scene.driver.release(plain);
    scene.step_until(|it| it.driver.is_held(lock));
    let fence = scene.driver.fence(lock);
    assert!(
        fence.is_some()
            && matches!(scene.events.last(), Some(EventKind::Acquired { fence: told, .. }) if *told == fence)
    );
    assert_eq!(
        scene.driver.fenced_write(lock, "data", [0; 16_381]),
        Err(WriteError::TooLarge)
    );

    scene.server.client().unwrap().del("lock:a").unwrap();
    scene.step_until(|it| matches!(it.events.last(), Some(EventKind::Lost { .. })));
    assert_eq!(scene.driver.fence(lock), None);
    scene
        .driver
        .fenced_write(lock, "data", [0; 16_380])
        .unwrap();
    scene.driver.fenced_read("data");
    scene.step_until(|it| it.answers.len() == 2);
    assert_eq!(
        scene.answers,
        [Answer::Written(WriteResult::NotHeld), Answer::Value(None)].map(Ok)
    );
}

#[test]
fn repeated_write_that_is_refused_may_have_been_stored() {
    let mut scene = Scene::new();
    let (lock, mut client) = (scene.hold(FENCED), scene.server.client().unwrap());
    scene.proxy.discard(Side::ToClient, true);
    scene.driver.fenced_write(lock, "data", "a").unwrap();
    scene.step_until(|it| it.server.client().unwrap().exists("data").unwrap());
    client.del("lock:a").unwrap();
    scene.proxy.cut(Cut::Reset);
    scene.proxy.discard(Side::ToClient, false);
    scene.step_until(|it| !it.answers.is_empty());
    assert_eq!(scene.answers, [Err(Why::OutcomeUnknown)]);
}

#[test]
fn write_that_is_repeated_late_replaces_no_later_one_and_needs_its_own_confirmation() {
    let mut scene = Scene::new();
    let replica = scene.server.start_replica().unwrap();
    let (sender, chunks) = channel();
    scene.proxy.filter(move || {
        let sender = sender.clone();
        Arc::new(move |side, bytes: &mut [u8]| drop(sender.send((side, bytes.to_vec()))))
    });
    let lock = scene.hold(FENCED);
    let [old, _] = ["old", "new"].map(|value| {
        chunks.try_iter().for_each(drop);
        scene.driver.fenced_write(lock, "data", value).unwrap();
        let count = scene.answers.len();
        scene.step_until(|it| it.answers.len() > count);
        let sent = chunks.try_iter().filter(|it| it.0 == Side::ToServer);
        String::from_utf8(sent.flat_map(|it| it.1).collect()).unwrap()
    });
    // On a slow machine, the holder has begun to watch its key before the write.
    let old = &old[old.find("*9\r\n$4\r\nEVAL").unwrap()..];
    let old = old.split("*3\r\n$4\r\nWAIT").next().unwrap();
    let old = old.split("*1\r\n$4\r\nPING").next().unwrap();
    let (mut late, mut reply) = (TcpStream::connect(scene.server.addr()).unwrap(), [0; 4]);
    replica
        .client()
        .unwrap()
        .ok(&["CLIENT", "PAUSE", "600000", "WRITE"])
        .unwrap();
    for (command, expected) in [(old, b":1\r\n"), ("WAIT 1 100\r\n", b":0\r\n")] {
        late.write_all(command.as_bytes()).unwrap();
        late.read_exact(&mut reply).unwrap();
        assert_eq!(&reply, expected);
    }
    scene.driver.fenced_read("data");
    scene.step_until(|it| it.answers.len() == 3);
    let new = Ok(Answer::Value(Some(b"new"[..].into())));
    assert_eq!(scene.answers, [DONE, DONE, new]);
}

#[test]
fn burst_waits_for_replies_and_keeps_its_order() {
    let mut scene = Scene::new();
    // The window follows from the reply timeout of the lock.
    let lease = LeaseConfig::new(Duration::from_mins(10)).reply_timeout(Duration::from_secs(8));
    let lock = (scene.driver.acquire("a", lease, Wait::Forever, FENCED)).unwrap();
    scene.step_until(|it| it.driver.is_held(lock));
    scene.proxy.hold(Side::ToClient);
    for number in 0..200 {
        scene
            .driver
            .fenced_write(lock, "data", [number; 16_000])
            .unwrap();
        scene.driver.fenced_read("data");
    }
    // The lock's own script is the first.
    let writes = |it: &Scene| it.server.client().unwrap().calls("eval").unwrap() - 1;
    scene.step_until(|it| writes(it) > 0);
    (0..100).for_each(|_| scene.step_until(|_| true));
    assert!(
        writes(&scene) < 100,
        "a renewal would stand behind all of them"
    );

    scene.proxy.release(Side::ToClient);
    scene.step_until(|it| it.answers.len() == 400);
    let pair = |number| [DONE, Ok(Answer::Value(Some([number; 16_000][..].into())))];
    assert!(scene.answers.into_iter().eq((0..200).flat_map(pair)));
}

#[test]
fn cancelled_query_or_write_delays_no_drain_and_the_host_comes_back_closed() {
    let mut scene = Scene::new();
    let lock = scene.hold(FENCED);
    let write = scene.driver.fenced_write(lock, "data", "a").unwrap();
    let query = scene.driver.query(&Query::StoreInfo).unwrap();
    scene.driver.release(lock);
    scene.driver.cancel_query(write);
    scene.driver.cancel_query(query);
    scene.step_until(|it| it.driver.is_idle());
    assert_eq!(scene.answers, []);
    assert!(!scene.server.client().unwrap().exists("lock:a").unwrap());

    let _host = scene.driver.into_host();
    wait_until("the connection ends", || scene.proxy.open() == 0);
}

#[test]
fn cut_list_of_holders_or_waiters_says_so() {
    let mut scene = Scene::new();
    let sharing = Sharing::Unlimited;
    let inspect = |scene: &mut Scene| {
        scene
            .driver
            .query(&Query::Inspect { name: "a".into() })
            .unwrap();
        scene.step_until(|it| !it.answers.is_empty());
        let Some(Ok(Answer::Inspected(Some(it)))) = scene.answers.pop() else {
            panic!()
        };
        (
            it.other_holders.len() + 1,
            it.has_more_holders,
            it.has_more_waiters,
        )
    };
    for _ in 0..100 {
        scene.hold(Options {
            sharing,
            ..Options::NONE
        });
    }
    assert_eq!(inspect(&mut scene), (100, false, false));
    scene.hold(Options {
        sharing,
        ..Options::NONE
    });
    assert_eq!(inspect(&mut scene), (100, true, false));

    let mut client = scene.server.client().unwrap();
    let queue = Names::new("lock:", "")
        .unwrap()
        .helper_key(b"lock:a", QUEUE_SUFFIX);
    for number in 1..=101 {
        let number = number.to_string();
        client
            .ok(&[b"ZADD", &queue[..], number.as_bytes(), number.as_bytes()])
            .unwrap();
    }
    assert_eq!(inspect(&mut scene), (100, true, true));
}

#[test]
fn step_driver_refuses_a_default_that_it_would_drop() {
    let (options, time) = (LockOptions::new, Duration::from_secs(5));
    let driver = |defaults| {
        let config = Config::from_url("redis://a")
            .unwrap()
            .defaults_for_locks(defaults);
        config
            .step_driver(TcpHost::new("127.0.0.1:1").unwrap())
            .map(drop)
    };
    driver(options().lease(time).wait(time)).unwrap();
    for (defaults, name) in [
        (options().fenced(), "`fenced`"),
        (options().min_hold(time), "`min_hold`"),
        (options().replicas(1, time), "`replicas`"),
    ] {
        assert!(driver(defaults).unwrap_err().to_string().contains(name));
    }
}
