//! Tests of fair locks on real servers.

use std::future::{Future as _, poll_fn};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::thread;
use std::time::{Duration, Instant};

use tenure_client::{Config, Error, Lock, Locks, Request};
use tenure_core::rng::Rng;
use tenure_support::wait::GROWING_WAITS;
use tenure_support::{Attempted, assert_in_time};
use tenure_support::{
    Client, Cut, Failure, Proxy, Reply, Server, ServerVersion, Side, TestClient, eventually, key_of,
};
use tokio::task::JoinHandle;

type Outcome = Result<(), Failure>;

/// The timeout for anything that a test expects to happen.
const LONG: Duration = Duration::from_secs(20);
/// Long enough that no lock expires before a test times out.
const LEASE: Duration = Duration::from_mins(5);
/// Longer than a test.
const WAITER_LEASE: Duration = Duration::from_mins(2);
/// Requests less than a round trip apart may swap places. This outlasts a trip that stalls for 2 s.
const BETWEEN_REQUESTS: Duration = Duration::from_millis(2_500);
const QUEUE: &str = "lock:{lock:a}:queue";
const ALIVE: &str = "lock:{lock:a}:alive";

type Waiter = JoinHandle<Result<Lock, Error>>;

/// Runs a test on each kind of server, with this number of clients. The clients do not poll.
fn on_each_server(
    clients: usize,
    test: impl Fn(&mut Server, &[TestClient], &mut Client) -> Outcome,
) -> Outcome {
    for kind in ServerVersion::selected() {
        let mut server = Server::start(kind, &[])?;
        let clients = (0..clients).map(|client| {
            let label = format!("client-{client}");
            TestClient::start(&server.url(), |config| {
                without_polling(config).label(&label)
            })
        });
        let clients = clients.collect::<Result<Vec<_>, _>>()?;
        let mut client = server.client()?;
        test(&mut server, &clients, &mut client).inspect_err(|_| println!("on {kind}"))?;
    }
    Ok(())
}

/// Without polling, a waiter that misses its notification makes the test fail.
fn without_polling(config: Config) -> Config {
    config.max_poll_interval(Duration::MAX)
}

/// Starts a client that a test cuts off. Its end waits for replies, so it has a short timeout.
fn start_behind(proxy: &Proxy) -> Result<TestClient, Failure> {
    TestClient::start(&proxy.url(), |config| {
        without_polling(config).reply_timeout(Duration::from_secs(5))
    })
}

fn fair(tenure: &TestClient) -> Request {
    let request = tenure.locks().lock("a").lease(LEASE);
    request.waiter_lease(WAITER_LEASE)
}

/// Starts a request that has to wait. Then sleeps, so that the next request clearly arrives later.
fn start_waiter(tenure: &TestClient, request: Request) -> Result<Waiter, Failure> {
    let mut waiter = Box::pin(request.acquire());
    tenure.wait(poll_fn(|cx| {
        assert!(waiter.as_mut().poll(cx).is_pending());
        Poll::Ready(())
    }))?;
    thread::sleep(Duration::from_millis(20));
    Ok(tenure.spawn(waiter))
}

fn wait_for_grant(tenure: &TestClient, waiter: Waiter) -> Result<Lock, Failure> {
    Ok(tenure.wait_at_most(LONG, waiter)???)
}

fn queue_length(client: &mut Client) -> Result<i64, Failure> {
    match client.ok(&["ZCARD", QUEUE])? {
        Reply::Int(count) => Ok(count),
        other => Err(format!("{other:?}").into()),
    }
}

fn wait_for_queue_length(client: &mut Client, count: i64) -> Outcome {
    match eventually(LONG, || queue_length(client).is_ok_and(|it| it == count)) {
        true => Ok(()),
        false => Err(format!(
            "the queue has {} waiters, expected {count}",
            queue_length(client)?
        )
        .into()),
    }
}

/// The order also holds for a mix of fenced and unfenced requests, and for several requests of one
/// process.
#[test]
fn rule_s19_first_come_first_served() -> Outcome {
    on_each_server(4, |_, clients, client| {
        let held = clients[0].wait(fair(&clients[0]).acquire())??;
        let mut waiters = Vec::new();
        for turn in 0..12 {
            let tenure = &clients[turn * 7 % 4];
            let request = fair(tenure);
            let request = match turn % 3 {
                0 => request.fenced(),
                _ => request,
            };
            waiters.push((tenure, start_waiter(tenure, request)?));
            // Only the first waiter of each process is in the server's queue. The holder's process
            // has no entry.
            wait_for_queue_length(client, (waiters.len() - 1).min(3) as i64)?;
            thread::sleep(BETWEEN_REQUESTS);
        }
        for key in [QUEUE, ALIVE] {
            assert!(client.pttl(key)?.is_some_and(|ttl| ttl <= WAITER_LEASE));
        }
        let (mut last, mut fence) = (held, 0);
        for (tenure, waiter) in waiters {
            // The lock is never free in between, not even for an unfair request.
            clients[0].release(last)?;
            let tried = clients[1].wait(clients[1].locks().try_acquire("a"))?;
            assert!(tried.holder().is_some(), "{tried:?}");
            last = wait_for_grant(tenure, waiter)?;
            if let Some(newer) = last.fence() {
                assert!(newer > fence);
                fence = newer;
            }
        }
        clients[0].release(last)?;
        assert!(!client.exists(QUEUE)? && !client.exists(ALIVE)? && !client.exists("lock:a")?);
        Ok(())
    })
}

#[test]
fn rule_s19_try_acquire_succeeds_only_if_nobody_waits() -> Outcome {
    on_each_server(3, |_, clients, client| {
        let try_fair = |tenure: &TestClient| tenure.wait(fair(tenure).try_acquire());
        let held = clients[0].wait(fair(&clients[0]).acquire())??;
        let waiter = start_waiter(&clients[1], fair(&clients[1]))?;
        wait_for_queue_length(client, 1)?;
        assert!(!try_fair(&clients[2])?.succeeded());
        assert_eq!(queue_length(client)?, 1);
        clients[0].release(held)?;
        let lock = wait_for_grant(&clients[1], waiter)?;
        assert!(!try_fair(&clients[2])?.succeeded());
        clients[1].release(lock)?;
        let lock = try_fair(&clients[2])?
            .acquired()
            .ok_or("refused although nobody waits")?;
        clients[2].release(lock)?;
        assert!(client.keys()?.is_empty(), "{:?}", client.keys()?);
        Ok(())
    })
}

#[test]
fn rule_s19_try_acquire_leaves_a_free_lock_to_the_first_waiter() -> Outcome {
    on_each_server(1, |server, clients, client| {
        let proxy = Proxy::start(server.addr())?;
        let slow = start_behind(&proxy)?;
        client.ok(&["SET", "lock:a", "foreign", "PX", "300000"])?;
        let waiter = start_waiter(&slow, fair(&slow))?;
        wait_for_queue_length(client, 1)?;
        // The lock becomes free, but the waiter does not get the notification.
        proxy.black_hole(true);
        client.del("lock:a")?;
        let attempt = clients[0].wait(fair(&clients[0]).try_acquire())?;
        assert!(attempt.holder().is_some(), "{attempt:?}");
        waiter.abort();
        Ok(())
    })
}

/// Lets a request wait in the empty queue until it times out, and checks that it leaves.
fn time_out_in_the_queue(tenure: &TestClient, client: &mut Client) -> Outcome {
    for wait in GROWING_WAITS {
        let limited = start_waiter(tenure, fair(tenure).wait(wait))?;
        let mut was_queued = false;
        eventually(LONG, || {
            was_queued = queue_length(client).is_ok_and(|length| length == 1);
            was_queued || limited.is_finished()
        });
        let result = tenure.wait(limited)??;
        wait_for_queue_length(client, 0)?;
        match result {
            Err(Error::Taken { .. }) if was_queued => return Ok(()),
            // On a busy machine, the wait can end before the reply or the look at the queue.
            Err(Error::Taken { .. } | Error::Unavailable(_)) => {}
            other => return Err(format!("{other:?}").into()),
        }
    }
    Err("no request has timed out in the queue".into())
}

/// A waiter that times out or is dropped leaves the queue at once, even if the lock was just handed
/// over to it.
#[test]
fn rule_s19_waiter_that_gives_up_leaves_the_queue() -> Outcome {
    on_each_server(3, |_, clients, client| {
        let held = clients[0].wait(fair(&clients[0]).acquire())??;
        let staying = start_waiter(&clients[1], fair(&clients[1]))?;
        wait_for_queue_length(client, 1)?;
        let dropped = start_waiter(&clients[2], fair(&clients[2]))?;
        wait_for_queue_length(client, 2)?;
        dropped.abort();
        wait_for_queue_length(client, 1)?;
        staying.abort();
        wait_for_queue_length(client, 0)?;
        time_out_in_the_queue(&clients[1], client)?;
        // The first waiter is cancelled while the lock is handed over to it.
        let first = start_waiter(&clients[1], fair(&clients[1]))?;
        let second = start_waiter(&clients[2], fair(&clients[2]))?;
        wait_for_queue_length(client, 2)?;
        let released = clients[0].spawn(held.release());
        first.abort();
        let lock = match clients[1].wait(first)? {
            Ok(lock) => {
                clients[1].release(lock?)?;
                wait_for_grant(&clients[2], second)?
            }
            Err(_) => wait_for_grant(&clients[2], second)?,
        };
        assert_in_time!(clients[0].wait(released)???.confirmed);
        clients[2].release(lock)?;
        assert!(client.keys()?.is_empty(), "{:?}", client.keys()?);
        Ok(())
    })
}

/// The simulator checks the bound exactly. This test checks the hand-over on a real server.
#[test]
fn rule_s19_dead_waiters_delay_the_queue_by_at_most_twice_their_lease() -> Outcome {
    let lease = Duration::from_secs(1);
    on_each_server(2, |server, clients, client| {
        let proxy = Proxy::start(server.addr())?;
        let dead = start_behind(&proxy)?;
        let held = clients[0].wait(fair(&clients[0]).acquire())??;
        let first = start_waiter(&dead, fair(&dead).waiter_lease(lease))?;
        wait_for_queue_length(client, 1)?;
        let second = start_waiter(&clients[1], fair(&clients[1]).waiter_lease(lease))?;
        wait_for_queue_length(client, 2)?;
        // The first waiter is cut off. Its entry has not expired yet, so the lock is handed over to
        // it.
        proxy.black_hole(true);
        let released = clients[0].spawn(held.release());
        let lock = wait_for_grant(&clients[1], second)?;
        assert_in_time!(clients[0].wait(released)???.confirmed);
        clients[1].release(lock)?;
        first.abort();
        Ok(())
    })
}

#[test]
fn rule_s19_waiters_keep_their_order_after_the_server_loses_its_data() -> Outcome {
    let lease = Duration::from_secs(9);
    on_each_server(4, |server, clients, client| {
        for fault in ["flush", "restart"] {
            // After the restart, the waiters honour this lease.
            let held = clients[0].wait(fair(&clients[0]).lease(lease).acquire())??;
            let mut waiters = Vec::new();
            for tenure in &clients[1..] {
                waiters.push((
                    tenure,
                    start_waiter(tenure, fair(tenure).waiter_lease(lease))?,
                ));
                wait_for_queue_length(client, waiters.len() as i64)?;
                thread::sleep(BETWEEN_REQUESTS);
            }
            match fault {
                "flush" => drop(client.ok(&["FLUSHALL"])?),
                _ => {
                    server.restart_empty()?;
                    *client = server.client()?;
                }
            }
            drop(held);
            // The lock is free, so the first waiter that returns gets it. The others keep their
            // original order.
            assert!(eventually(LONG, || waiters
                .iter()
                .any(|(_, it)| it.is_finished())));
            wait_for_queue_length(client, 2)?;
            waiters.sort_by_key(|(_, waiter)| !waiter.is_finished());
            for (tenure, waiter) in waiters {
                let lock = wait_for_grant(tenure, waiter)?;
                tenure.release(lock)?;
            }
        }
        Ok(())
    })
}

#[test]
fn rule_s19_lock_is_handed_over_while_the_server_is_out_of_memory() -> Outcome {
    on_each_server(2, |_, clients, client| {
        let held = clients[0].wait(fair(&clients[0]).acquire())??;
        let waiter = start_waiter(&clients[1], fair(&clients[1]))?;
        wait_for_queue_length(client, 1)?;
        client.config_set("maxmemory", "1")?;
        clients[0].release(held)?;
        let token = client.get(&key_of("a"))?.unwrap_or_default();
        assert!(token.starts_with(b"tn1:w:"), "{}", token.escape_ascii());
        client.config_set("maxmemory", "0")?;
        let lock = wait_for_grant(&clients[1], waiter)?;
        clients[1].release(lock)?;
        Ok(())
    })
}

#[test]
fn rule_s19_waiter_can_be_overtaken_only_if_another_program_deletes_the_key() -> Outcome {
    on_each_server(2, |_, clients, client| {
        let held = clients[0].wait(fair(&clients[0]).acquire())??;
        let waiter = start_waiter(&clients[1], fair(&clients[1]))?;
        wait_for_queue_length(client, 1)?;
        // Another program deletes the key and takes the lock atomically, and ignores the queue.
        let take =
            "redis.call('DEL',KEYS[1]) return redis.call('SET',KEYS[1],'foreign','NX','PX',100)";
        client.ok(&["EVAL", take, "1", "lock:a"])?;
        let lock = wait_for_grant(&clients[1], waiter)?;
        drop(held);
        clients[1].release(lock)?;
        assert!(client.keys()?.iter().all(|key| !key.contains("queue")));
        Ok(())
    })
}

/// One granted request.
#[derive(Clone, Copy)]
struct Turn {
    requested_at: Instant,
    granted_at: Instant,
    /// Whether a fault may have affected its client between the request and the grant.
    disturbed: bool,
}

/// Runs 300 turns while connections are cut or stalled, and requests are cancelled. Undisturbed
/// requests must be granted in order.
#[test]
fn rule_s19_hundreds_of_turns_are_in_order() -> Outcome {
    /// On a busy machine, requests that start within this time may arrive in any order.
    const TOLERANCE: Duration = Duration::from_millis(300);
    const TURNS: usize = 300;
    /// Twice the number of contenders.
    const TURNS_BETWEEN_FAULTS: usize = 24;
    let count_of = |turns: &Mutex<Vec<Turn>>| turns.lock().map_or(0, |turns| turns.len());
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let turns = Arc::new(Mutex::new(Vec::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        for number in 0..6_u64 {
            let proxy = Proxy::start(server.addr())?;
            let tenure = TestClient::start(&proxy.url(), |config| config.reply_timeout(LONG))?;
            let (turns, stop) = (Arc::clone(&turns), Arc::clone(&stop));
            threads.push(thread::spawn(move || -> Result<(), String> {
                let fault_counter = Arc::new(AtomicU64::new(0));
                let mut tasks = Vec::new();
                for _ in 0..2 {
                    tasks.push(tenure.spawn(contend(
                        tenure.locks().clone(),
                        Arc::clone(&turns),
                        Arc::clone(&stop),
                        Arc::clone(&fault_counter),
                    )));
                }
                let mut rng = Rng::new(number);
                while !stop.load(Ordering::Relaxed) {
                    // A busy machine needs longer pauses, or faults would disturb every turn.
                    let enough = count_of(&turns) + TURNS_BETWEEN_FAULTS;
                    thread::sleep(Duration::from_millis(100 + rng.next_u64() % 400));
                    eventually(LONG, || {
                        stop.load(Ordering::Relaxed) || count_of(&turns) >= enough
                    });
                    fault_counter.fetch_add(1, Ordering::Relaxed);
                    match rng.next_u64() % 3 {
                        0 => proxy.cut(Cut::Reset),
                        1 => {
                            proxy.hold(Side::ToServer);
                            thread::sleep(Duration::from_millis(rng.next_u64() % 200));
                            proxy.release(Side::ToServer);
                        }
                        _ => {}
                    }
                    fault_counter.fetch_add(1, Ordering::Relaxed);
                }
                for task in tasks {
                    let result = tenure.wait(task).map_err(|why| why.to_string())?;
                    result.map_err(|why| why.to_string())?;
                }
                Ok(())
            }));
        }
        let count = || count_of(&turns);
        let done = eventually(LONG * 5, || count() >= TURNS);
        stop.store(true, Ordering::Relaxed);
        for handle in threads {
            handle.join().map_err(|_| "a client thread panicked")??;
        }
        assert_in_time!(done, "{kind}: {} turns", count());
        let turns = turns.lock().map_err(|_| "poisoned")?.clone();
        let undisturbed: Vec<_> = turns.iter().filter(|turn| !turn.disturbed).collect();
        assert_in_time!(
            undisturbed.len() >= TURNS / 10,
            "{kind}: only {} turns were undisturbed",
            undisturbed.len()
        );
        for one in &undisturbed {
            let overtaken = |other: &&&Turn| {
                other.requested_at + TOLERANCE < one.requested_at
                    && other.granted_at > one.granted_at
            };
            assert_eq!(undisturbed.iter().filter(overtaken).count(), 0, "{kind}");
        }
    }
    Ok(())
}

/// Acquires and releases the lock in a loop. Some requests are cancelled.
async fn contend(
    locks: Locks,
    turns: Arc<Mutex<Vec<Turn>>>,
    stop: Arc<AtomicBool>,
    fault_counter: Arc<AtomicU64>,
) {
    let mut rng = Rng::new(Arc::as_ptr(&fault_counter) as u64);
    while !stop.load(Ordering::Relaxed) {
        let (requested_at, before) = (Instant::now(), fault_counter.load(Ordering::Relaxed));
        let request = locks.lock("a").lease(Duration::from_secs(3));
        let acquiring = request.waiter_lease(Duration::from_secs(2)).acquire();
        let timeout = match rng.next_u64() % 20 {
            0 => Duration::from_millis(rng.next_u64() % 10),
            _ => LONG,
        };
        let Ok(Ok(lock)) = tokio::time::timeout(timeout, acquiring).await else {
            continue;
        };
        let granted_at = Instant::now();
        // The counter is odd while a fault is active.
        let after = fault_counter.load(Ordering::Relaxed);
        let disturbed = before != after || before % 2 == 1;
        if let Ok(mut turns) = turns.lock() {
            turns.push(Turn {
                requested_at,
                granted_at,
                disturbed,
            });
        }
        lock.release().await.ok();
        tokio::time::sleep(Duration::from_millis(rng.next_u64() % 4)).await;
    }
}
