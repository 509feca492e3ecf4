//! Threads that share a client, on real sockets.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLock, BlockingLocks, Cause, Config, Error, ReleaseError};
use tenure_support::assert_in_time;
use tenure_support::{
    Cut, Failure, Handshake, Model, Observed, Proxy, ReceivedCommand, Recorder, ScriptedReply,
    ScriptedServer, Server, ServerVersion, Side, eventually, key_of, wait_until,
};

type Outcome = Result<(), Failure>;

/// The timeout for anything that a test expects to happen.
const LONG: Duration = Duration::from_secs(20);
/// The reply timeout of a client whose server stays silent.
const TIMEOUT: Duration = Duration::from_millis(500);

fn some_server() -> Result<Server, Failure> {
    let kinds = ServerVersion::selected();
    Server::start(*kinds.first().ok_or("no server")?, &[])
}

/// Returns the client and its recorded events.
fn recorded_client(
    url: &str,
    reply_timeout: Duration,
) -> Result<(BlockingLocks, Arc<Recorder>), Failure> {
    let events = Arc::new(Recorder::default());
    let config = Config::from_url(url)?
        .connect_timeout(LONG * 3)
        .reply_timeout(reply_timeout)
        .max_reconnect_delay(Duration::from_millis(20))
        // An unanswered `INFO` would start the reply timeout before the command of the test.
        .no_server_checks()
        .observe(Arc::<Recorder>::clone(&events));
    Ok((tenure_blocking::connect_lazily(&config)?, events))
}

/// Returns the handshake of a server version that needs no scripts.
fn modern_handshake() -> Handshake {
    Handshake {
        version: "8.6.0".into(),
        ..Handshake::default()
    }
}

#[test]
fn many_threads_share_a_connection_and_exclude_each_other() -> Outcome {
    const THREADS: usize = 16;
    const PAIRS: usize = 200;
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let locks = tenure_blocking::connect(&server.url())?;
        let holders = [AtomicUsize::new(0), AtomicUsize::new(0)];
        let done = AtomicUsize::new(0);
        thread::scope(|scope| {
            for thread in 0..THREADS {
                let (locks, holders, done) = (locks.clone(), &holders, &done);
                scope.spawn(move || {
                    for pair in 0..PAIRS {
                        // With two names, several requests are in flight at the same time.
                        let which = (thread + pair) % 2;
                        let lock = locks.acquire(["a", "b"][which]).unwrap();
                        assert_eq!(holders[which].fetch_add(1, Ordering::SeqCst), 0);
                        assert!(lock.is_held());
                        assert_eq!(holders[which].fetch_sub(1, Ordering::SeqCst), 1);
                        match pair % 3 {
                            0 => drop(lock),
                            _ => assert_in_time!(lock.release().unwrap().confirmed),
                        }
                        done.fetch_add(1, Ordering::SeqCst);
                    }
                });
            }
        });
        assert_eq!(done.into_inner(), THREADS * PAIRS);
        let list = server.client()?.ok(&["CLIENT", "LIST"])?.text();
        assert_eq!(list.matches("name=tenure").count(), 1, "{list}");
        locks.close();
        assert!(server.client()?.keys()?.is_empty(), "{kind}");
    }
    Ok(())
}

#[test]
fn threads_can_connect_over_a_unix_socket() -> Outcome {
    let server = some_server()?;
    let url = format!("redis+unix://{}", server.socket_path().display());
    let locks = tenure_blocking::connect(&url)?;
    for _ in 0..50 {
        assert_in_time!(locks.acquire("a")?.release()?.confirmed);
    }
    locks.close();
    Ok(())
}

/// A host name may have several addresses, of which only some answer.
#[test]
fn host_names_are_resolved_and_every_address_is_tried() -> Outcome {
    let server = some_server()?;
    let url = format!("redis://localhost:{}/", server.port());
    let locks = tenure_blocking::connect(&url)?;
    assert_in_time!(locks.acquire("a")?.release()?.confirmed);
    let error = tenure_blocking::connect("redis://no-such-host.invalid/").unwrap_err();
    assert_matches!(error, Error::Unavailable(_));
    let port = tenure_support::free_address().port();
    let error = tenure_blocking::connect(&format!("redis://127.0.0.1:{port}/")).unwrap_err();
    assert_matches!(error, Error::Unavailable(_));
    Ok(())
}

/// The first caller reads the socket and gets the first reply. The other callers must get theirs on
/// arrival, not at some later wake-up.
#[test]
fn concurrent_callers_all_get_their_replies() -> Outcome {
    let open = Arc::new(AtomicBool::new(false));
    let server = ScriptedServer::start(modern_handshake(), {
        let open = Arc::clone(&open);
        let mut model = Model::new(ServerVersion::Redis86);
        move |command: &ReceivedCommand| -> ScriptedReply {
            let deadline = Instant::now() + LONG;
            while command.is("SET") && !open.load(Ordering::SeqCst) && Instant::now() < deadline {
                thread::sleep(Duration::from_millis(1));
            }
            model.reply(command)
        }
    })?;
    let config = Config::from_url(&server.url())?.reply_timeout(LONG * 3);
    let locks = tenure_blocking::connect_config(&config)?;
    let (sender, acquired) = channel();
    let waiting: Vec<_> = ["a", "b", "c"]
        .into_iter()
        .map(|name| {
            let (locks, sender) = (locks.clone(), sender.clone());
            let waiting = thread::spawn(move || {
                let lock = locks.acquire(name).unwrap();
                sender.send(()).unwrap();
                lock.release().unwrap();
            });
            // Let the first thread block on the socket before the others start.
            thread::sleep(Duration::from_millis(30));
            waiting
        })
        .collect();
    open.store(true, Ordering::SeqCst);
    for _ in 0..3 {
        // This is shorter than the reply timeout, which would wake the driver anyway.
        acquired.recv_timeout(LONG)?;
    }
    waiting.into_iter().for_each(|one| one.join().unwrap());
    Ok(())
}

#[test]
fn waiting_thread_does_not_block_other_threads() -> Outcome {
    time_locks_beside_a_waiter().map(drop)
}

/// A waiter has no command in flight, so other threads still read their own replies.
#[test]
#[ignore = "measures speed: `cargo xtask verify budgets`"]
fn waiting_thread_does_not_delay_other_threads() -> Outcome {
    let took = time_locks_beside_a_waiter()?;
    // If each call waited for the driver to resume reading, this would take much longer.
    assert_in_time!(took < LONG / 4, "{took:?}");
    Ok(())
}

/// Returns how long 500 locks take while another thread waits.
fn time_locks_beside_a_waiter() -> Result<Duration, Failure> {
    let server = some_server()?;
    let mut client = server.client()?;
    client.set(&key_of("taken"), "somebody", Some(LONG * 15))?;
    let locks = tenure_blocking::connect(&server.url())?;
    let waiting = thread::spawn({
        let locks = locks.clone();
        move || locks.acquire("taken").map(drop)
    });
    wait_until("an attempt", || client.calls("set").map(|calls| calls >= 2));
    let began = Instant::now();
    for _ in 0..500 {
        locks.acquire("a")?.release()?;
    }
    let took = began.elapsed();
    assert!(!waiting.is_finished());
    client.del(&key_of("taken"))?;
    waiting.join().unwrap()?;
    Ok(took)
}

/// The server does not reply, so the driver closes the connection.
#[test]
fn an_overdue_reply_wakes_the_thread_that_waits_on_the_socket() -> Outcome {
    let mut model = Model::new(ServerVersion::Redis86);
    let server = ScriptedServer::start(
        modern_handshake(),
        move |command: &ReceivedCommand| -> ScriptedReply {
            match command.connection {
                0 => ScriptedReply::stall(),
                _ => model.reply(command),
            }
        },
    )?;
    let (locks, events) = recorded_client(&server.url(), TIMEOUT)?;
    locks.ready()?;
    let began = Instant::now();
    let lock = locks.request("a").wait(LONG).acquire()?;
    let took = began.elapsed();
    assert!(took >= TIMEOUT, "{took:?}");
    assert_eq!(
        events.count(|it| matches!(it, Observed::Disconnected(_))),
        1
    );
    assert_in_time!(lock.release()?.confirmed);
    Ok(())
}

#[test]
fn client_reconnects_while_a_thread_waits_on_the_lost_connection() -> Outcome {
    let server = some_server()?;
    let proxy = Proxy::start(server.addr())?;
    for how in [Cut::Reset, Cut::Fin] {
        let (locks, events) = recorded_client(&proxy.url(), LONG * 3)?;
        locks.ready()?;
        locks.acquire("warm")?.release()?;
        proxy.hold(Side::ToClient);
        let waiting = thread::spawn({
            let locks = locks.clone();
            move || locks.request("a").wait(LONG).acquire()
        });
        thread::sleep(Duration::from_millis(50));
        proxy.cut(how);
        proxy.release(Side::ToClient);
        let lock = waiting.join().unwrap()?;
        assert!(events.count(|it| matches!(it, Observed::Disconnected(_))) >= 1);
        assert_in_time!(lock.release()?.confirmed);
        locks.close();
    }
    Ok(())
}

/// After callers have read their own replies, the driver resumes reading the idle connection.
#[test]
fn client_notices_the_end_of_an_idle_connection() -> Outcome {
    let server = some_server()?;
    let proxy = Proxy::start(server.addr())?;
    let (locks, events) = recorded_client(&proxy.url(), LONG * 3)?;
    locks.ready()?;
    for _ in 0..100 {
        locks.acquire("a")?.release()?;
    }
    proxy.cut(Cut::Fin);
    events.wait_for(1, LONG, |it| matches!(it, Observed::Disconnected(_)))?;
    events.wait_for(2, LONG, |it| matches!(it, Observed::Connected))?;
    locks.acquire("a")?.release()?;
    Ok(())
}

#[test]
fn closing_wakes_the_thread_that_waits_on_the_socket() -> Outcome {
    let server = ScriptedServer::start(Handshake::default(), |_: &ReceivedCommand| {
        ScriptedReply::stall()
    })?;
    let locks = tenure_blocking::connect(&server.url())?;
    let waiting = thread::spawn({
        let locks = locks.clone();
        // Without a server, `close` takes as long as the lease.
        let request = locks.request("a").lease(Duration::from_secs(3));
        move || request.acquire().map(drop)
    });
    assert!(server.wait_for(1, LONG, |command| command.is("SET")));
    thread::sleep(Duration::from_millis(20));
    let closing = thread::spawn({
        let locks = locks.clone();
        move || locks.close()
    });
    let reply = waiting.join().unwrap();
    assert_matches!(reply, Err(Error::Closed));
    assert!(
        !closing.is_finished(),
        "the thread woke only after `close` had finished"
    );
    drop(server);
    closing.join().unwrap();
    Ok(())
}

#[test]
fn thread_that_waits_for_a_loss_learns_of_a_deleted_key() -> Outcome {
    let server = some_server()?;
    let locks = tenure_blocking::connect(&server.url())?;
    let lease = Duration::from_secs(2);
    let lock = locks.request("a").lease(lease).acquire()?;
    let calls = Arc::new(Mutex::new(Vec::new()));
    lock.on_lost({
        let calls = Arc::clone(&calls);
        move |lost| calls.lock().unwrap().push(lost)
    });
    assert_eq!(lock.lost_timeout(lease * 3 / 2), None);
    server.client()?.del(&key_of("a"))?;
    let lost = lock.lost_timeout(LONG).ok_or("no loss was reported")?;
    assert_eq!(lost.cause, Cause::Gone);
    assert!(eventually(LONG, || !calls.lock().unwrap().is_empty()));
    assert_eq!(*calls.lock().unwrap(), [lost]);
    assert_matches!(lock.release(), Err(ReleaseError::Lost(_)));
    Ok(())
}

#[test]
fn dropped_lock_is_free_immediately() -> Outcome {
    let server = some_server()?;
    let locks = tenure_blocking::connect(&server.url())?;
    for _ in 0..200 {
        // The wait is much shorter than the lease.
        drop(locks.request("a").lease(LONG * 15).wait(LONG).acquire()?);
    }
    locks.close();
    assert!(server.client()?.keys()?.is_empty());
    Ok(())
}

/// A dropped guard does not wait for the reply to its release, so the driver has to read that
/// reply.
#[test]
#[ignore = "measures speed: `cargo xtask verify budgets`"]
fn dropping_a_lock_is_about_as_fast_as_releasing_it() -> Outcome {
    let server = some_server()?;
    let locks = tenure_blocking::connect(&server.url())?;
    let time = |end: fn(BlockingLock) -> Outcome| -> Result<Duration, Failure> {
        let start = Instant::now();
        for _ in 0..200 {
            end(locks.acquire("a")?)?;
        }
        Ok(start.elapsed())
    };
    let released = time(|lock| lock.release().map(|_| ()).map_err(Into::into))?;
    let dropped = time(|lock| {
        let _: () = drop(lock);
        Ok(())
    })?;
    assert_in_time!(dropped < released * 10, "{dropped:?}, {released:?}");
    Ok(())
}
