//! Tests that no caller delays another one, even if its futures run concurrently, are dropped, or
//! are not polled for a while.
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use tenure_client::Config;
use tenure_client::runtime::connect_with;
use tenure_sim::{ServerModel, Sim, World};
use tenure_support::{Attempted, seeds};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_mins(50);

/// Polls a future for `span`, without dropping it afterwards.
async fn poll_for(world: &World, mut future: Pin<&mut impl Future>, span: Duration) {
    let mut end = pin!(world.sleep(span));
    std::future::poll_fn(|cx| {
        let _ = future.as_mut().poll(cx);
        end.as_mut().poll(cx)
    })
    .await;
}

#[test]
fn two_tasks_can_renew_a_lock_at_the_same_time() {
    let mut stuck = 0;
    for seed in 0..20 {
        let mut sim = Sim::new(seed);
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        let client = world.client();
        let done = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&done);
        sim.block_on(async move {
            let locks = client.connect(&server).await.unwrap();
            let lock = locks.lock("a").lease(LEASE).acquire().await.unwrap();
            world.sleep(500 * MS).await;
            for n in 0..2 {
                let (held, done) = (lock.held(), Arc::clone(&done));
                client.spawn(async move {
                    let result = held.renew_now().await;
                    done.lock().unwrap().push((n, result.is_ok()));
                });
            }
            world.sleep(Duration::from_mins(5)).await;
            let _ = lock.is_held();
        });
        stuck += usize::from(seen.lock().unwrap().len() != 2);
    }
    assert_eq!(
        stuck, 0,
        "a call never completed with this many of 20 seeds"
    );
}

#[test]
fn a_renewal_ends_when_another_task_releases_the_lock() {
    let mut stuck = 0;
    for seed in 0..20 {
        let mut sim = Sim::new(seed);
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        let client = world.client();
        let done = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&done);
        sim.block_on(async move {
            let locks = client.connect(&server).await.unwrap();
            let lock = locks.lock("a").lease(LEASE).acquire().await.unwrap();
            world.sleep(500 * MS).await;
            let (held, recorded) = (lock.held(), Arc::clone(&done));
            client.spawn(async move {
                let result = held.renew_now().await;
                recorded.lock().unwrap().push(format!("{result:?}"));
            });
            client.spawn(async move {
                let result = lock.release().await;
                done.lock().unwrap().push(format!("{result:?}"));
            });
            world.sleep(Duration::from_mins(5)).await;
        });
        let seen = seen.lock().unwrap().clone();
        if seen.len() != 2 {
            stuck += 1;
        }
    }
    assert_eq!(
        stuck, 0,
        "a call never completed with this many of 20 seeds"
    );
}

/// The driver is dropped while a task reads its own reply, and the server is silent.
#[test]
fn dropping_the_driver_ends_a_request_that_reads_its_own_reply() {
    for releasing in [false, true] {
        let mut sim = Sim::new(1);
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        let client = world.client();
        let done = Arc::new(Mutex::new(None));
        let seen = Arc::clone(&done);
        sim.block_on(async move {
            let config = Config::from_url("redis://db").unwrap();
            let (locks, driver) = connect_with(client.runtime(), &config).unwrap();
            let clock = world.clone();
            client.spawn(async move {
                let mut driver = pin!(driver);
                let mut end = pin!(clock.sleep(1_000 * MS));
                std::future::poll_fn(|cx| match end.as_mut().poll(cx) {
                    Poll::Ready(()) => Poll::Ready(()),
                    Poll::Pending => driver.as_mut().poll(cx),
                })
                .await;
            });
            locks.ready().await.unwrap();
            let request = locks.lock("a").lease(LEASE);
            if releasing {
                let lock = request.acquire().await.unwrap();
                world.sleep(950 * MS).await;
                server.freeze();
                client.spawn(async move {
                    *done.lock().unwrap() = Some(format!("{:?}", lock.release().await));
                });
            } else {
                world.sleep(950 * MS).await;
                server.freeze();
                client.spawn(async move {
                    *done.lock().unwrap() = Some(format!("{:?}", request.acquire().await));
                });
            }
            world.sleep(Duration::from_secs(100)).await;
            drop(locks);
        });
        let seen = seen.lock().unwrap().clone();
        assert!(
            seen.is_some(),
            "releasing {releasing}: the call never completed"
        );
    }
}

#[test]
fn force_release_with_a_dropped_future_still_wakes_local_waiters() {
    for server_model in ServerModel::ALL {
        let mut sim = Sim::new(1);
        let world = sim.world();
        let server = world.server("db", server_model);
        let (other, client) = (world.client(), world.client());
        let took = Arc::new(Mutex::new(None));
        let lost = Arc::new(Mutex::new(None));
        let (seen, seen_lost) = (Arc::clone(&took), Arc::clone(&lost));
        sim.block_on(async move {
            let other_locks = other.connect(&server).await.unwrap();
            let locks = client.connect(&server).await.unwrap();
            let _held = other_locks.lock("a").lease(LEASE).acquire().await.unwrap();
            let own = locks.lock("b").lease(LEASE).acquire().await.unwrap();
            let (request, clock) = (locks.lock("a").lease(LEASE), world.clone());
            let start = world.now() + 500 * MS;
            client.spawn(async move {
                let _lock = request.acquire().await.unwrap();
                *took.lock().unwrap() = Some(clock.now() - start);
                clock.sleep(LEASE).await;
            });
            let clock = world.clone();
            client.spawn(async move {
                let loss = own.lost().await;
                *lost.lock().unwrap() = Some((clock.now() - start, loss.cause));
            });
            world.sleep(500 * MS).await;
            for name in ["a", "b"] {
                let mut forcing = pin!(locks.force_release(name));
                poll_for(&world, forcing.as_mut(), MS / 100).await;
            }
            world.sleep(Duration::from_mins(1)).await;
        });
        assert!(seen.lock().unwrap().unwrap() < 10 * MS);
        assert!(seen_lost.lock().unwrap().is_some());
    }
}

#[test]
fn cancelled_renewal_does_not_delay_the_report_of_a_loss() {
    let mut worst = Duration::ZERO;
    for seed in 0..20 {
        let mut sim = Sim::new(seed);
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        let client = world.client();
        let recorded = Arc::new(Mutex::new(None));
        let seen = Arc::clone(&recorded);
        let took = sim.block_on(async move {
            let locks = client.connect(&server).await.unwrap();
            let lock = locks.lock("a").lease(LEASE).acquire().await.unwrap();
            world.sleep(500 * MS).await;
            let (held, clock) = (lock.held(), world.clone());
            client.spawn(async move {
                held.lost().await;
                *recorded.lock().unwrap() = Some(clock.now());
            });
            world.sleep(500 * MS + world.up_to(1_000 * MS)).await;
            {
                let mut renewing = pin!(lock.renew_now());
                poll_for(&world, renewing.as_mut(), MS / 100).await;
            }
            // Wait until the holder has started to watch its key.
            world.sleep(120 * MS).await;
            let start = world.now();
            server.delete("lock:a");
            world.sleep(Duration::from_mins(1)).await;
            drop(lock);
            let at = seen.lock().unwrap().unwrap_or(world.now());
            at - start
        });
        worst = worst.max(took);
    }
    assert!(worst < 10 * MS, "{worst:?}");
}

#[test]
fn granted_lock_is_renewed_while_its_future_is_not_polled() {
    let mut sim = Sim::new(1);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    let client = world.client();
    let result = sim.block_on(async move {
        let locks = client.connect(&server).await.unwrap();
        world.sleep(500 * MS).await;
        let mut trying = pin!(locks.lock("a").lease(2_000 * MS).try_acquire());
        poll_for(&world, trying.as_mut(), MS / 100).await;
        world.sleep(2_500 * MS).await;
        format!("{:?}", trying.await)
    });
    assert!(result.starts_with("Ok(Lock"), "{result}");
}

/// A waiter is polled once while the query of another task is in flight, and then no more.
#[test]
fn inspect_is_not_blocked_by_a_task_that_is_not_polled() {
    let mut sim = Sim::new(1);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    let (other, client) = (world.client(), world.client());
    let took = Arc::new(Mutex::new(None));
    let seen = Arc::clone(&took);
    sim.block_on(async move {
        let other_locks = other.connect(&server).await.unwrap();
        let locks = client.connect(&server).await.unwrap();
        let _held = other_locks.lock("a").lease(LEASE).acquire().await.unwrap();
        let mut waiting = pin!(locks.lock("a").lease(LEASE).acquire());
        poll_for(&world, waiting.as_mut(), 100 * MS).await;
        let (inspecting, clock) = (locks.clone(), world.clone());
        client.spawn(async move {
            let start = clock.now();
            inspecting.inspect("b").await.unwrap();
            *took.lock().unwrap() = Some(clock.now() - start);
        });
        world.sleep(MS / 10).await;
        std::future::poll_fn(|cx| {
            let _ = waiting.as_mut().poll(cx);
            Poll::Ready(())
        })
        .await;
        world.sleep(Duration::from_mins(1)).await;
    });
    let took = seen.lock().unwrap().unwrap();
    assert!(took < 10 * MS, "{took:?}");
}

/// The future of a release is dropped after its first poll, and the process ends.
#[test]
fn rule_s6_a_release_that_was_polled_once_is_sent_when_it_is_dropped() {
    let mut sim = Sim::new(1);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    let client = world.client();
    let left = sim.block_on(async move {
        let locks = client.connect(&server).await.unwrap();
        let a = locks.lock("a").lease(LEASE).acquire().await.unwrap();
        let b = locks.lock("b").lease(LEASE).acquire().await.unwrap();
        world.sleep(500 * MS).await;
        let mut renewing = pin!(b.renew_now());
        let mut releasing = Box::pin(a.release());
        std::future::poll_fn(|cx| {
            let _ = renewing.as_mut().poll(cx);
            let _ = releasing.as_mut().poll(cx);
            Poll::Ready(())
        })
        .await;
        drop(releasing);
        client.pause();
        world.sleep(500 * MS).await;
        server
            .keys()
            .into_iter()
            .map(|key| key.0)
            .collect::<Vec<_>>()
    });
    assert_eq!(left, ["lock:b"]);
}

#[derive(Default)]
struct NoNotifications(Mutex<Vec<String>>);
impl tenure_client::Observer for NoNotifications {
    fn event(&self, event: &tenure_client::Event<'_>) {
        if let tenure_client::Event::NoNotifications(loss) = event {
            self.0.lock().unwrap().push(loss.to_string());
        }
    }
}

/// A lock is lost because of `max_hold`. Its guard is dropped a little later, while another request
/// of the process waits.
#[test]
fn rule_s9_release_by_the_same_process_is_not_counted_as_a_missed_notification() {
    let mut found = Vec::new();
    for seed in seeds(200) {
        let mut sim = Sim::new(seed);
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        let client = world.client();
        client.link(&server, |link| link.latency = (50 * MS, 50 * MS));
        let no_notifications = Arc::new(NoNotifications::default());
        let seen = Arc::clone(&no_notifications);
        sim.block_on(async move {
            let config = Config::from_url("redis://db")
                .unwrap()
                .observe(no_notifications);
            let locks = client.connect_config(&config).await.unwrap();
            let first = locks
                .lock("a")
                .lease(LEASE)
                .max_hold(LEASE)
                .acquire()
                .await
                .unwrap();
            let (request, clock) = (locks.lock("a").lease(LEASE), world.clone());
            client.spawn(async move {
                let lock = request.acquire().await.unwrap();
                clock.sleep(1_000 * MS).await;
                drop(lock);
            });
            first.lost().await;
            world.sleep(1_000 * MS + world.up_to(10_000 * MS)).await;
            drop(first);
            world.sleep(20_000 * MS).await;
        });
        let recorded = seen.0.lock().unwrap().clone();
        if !recorded.is_empty() {
            found.push((seed, recorded));
        }
    }
    assert!(found.is_empty());
}

#[test]
fn rule_s9_failed_tries_of_the_same_process_do_not_disable_notifications() {
    for fair in [true, false] {
        let mut sim = Sim::new(3);
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        let (other, client) = (world.client(), world.client());
        let no_notifications = Arc::new(NoNotifications::default());
        let seen = Arc::clone(&no_notifications);
        sim.block_on(async move {
            let config = Config::from_url("redis://db")
                .unwrap()
                .observe(no_notifications);
            let locks = client.connect_config(&config).await.unwrap();
            let other_locks = other.connect(&server).await.unwrap();
            let request_on = |locks: &tenure_client::Locks| {
                let request = locks.lock("a").lease(LEASE);
                if fair { request.fair() } else { request }
            };
            let _held = request_on(&other_locks).acquire().await.unwrap();
            let waiting = request_on(&locks);
            client.spawn(async move {
                let _ = waiting.acquire().await;
            });
            world.sleep(500 * MS).await;
            for _ in 0..150 {
                if fair {
                    drop(request_on(&locks).try_acquire().await.acquired());
                } else {
                    let mut trying = Box::pin(request_on(&locks).try_acquire());
                    poll_for(&world, trying.as_mut(), MS / 10).await;
                }
                world.sleep(100 * MS).await;
            }
        });
        assert!(seen.0.lock().unwrap().is_empty());
    }
}

/// The calls that are in progress, and those that completed too late.
#[derive(Default)]
struct CallLog {
    last: u64,
    open: BTreeMap<u64, &'static str>,
    late: Vec<(&'static str, Duration)>,
}

/// Awaits `future`, but sometimes polls it without a wake-up, and sometimes drops it before it
/// completes.
async fn call_impatiently<F: Future>(
    world: &World,
    log: &Mutex<CallLog>,
    operation: &'static str,
    future: F,
) -> Option<F::Output> {
    let start = world.now();
    let id = {
        let mut log = log.lock().unwrap();
        log.last += 1;
        let id = log.last;
        log.open.insert(id, operation);
        id
    };
    let gives_up = world.chance(200).then(|| start + world.up_to(2 * MS));
    let mut future = pin!(future);
    let mut pause = Box::pin(world.sleep(world.up_to(MS)));
    let result = std::future::poll_fn(|cx| {
        loop {
            if let Poll::Ready(result) = future.as_mut().poll(cx) {
                return Poll::Ready(Some(result));
            }
            if gives_up.is_some_and(|at| world.now() >= at) {
                return Poll::Ready(None);
            }
            if pause.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            // In most cases, the future is not polled again until it is woken.
            let is_impatient = gives_up.is_some() || world.chance(300);
            let next = if is_impatient {
                world.up_to(MS)
            } else {
                100 * SECOND
            };
            pause = Box::pin(world.sleep(next + MS / 1000));
        }
    })
    .await;
    let took = world.now() - start;
    let mut log = log.lock().unwrap();
    log.open.remove(&id);
    if result.is_some() && took > 3 * MS {
        log.late.push((operation, took));
    }
    result
}

#[test]
fn every_request_is_answered_despite_dropped_and_unpolled_futures() {
    for seed in seeds(150) {
        let mut sim = Sim::new(seed);
        let world = sim.world();
        let server = world.server("db", ServerModel::ALL[seed as usize % 4]);
        let client = world.client();
        let log = Arc::new(Mutex::new(CallLog::default()));
        let recorded = Arc::clone(&log);
        sim.block_on(async move {
            let locks = client.connect(&server).await.unwrap();
            for task in 0..1 + seed % 3 {
                let (locks, world, log) = (locks.clone(), world.clone(), Arc::clone(&log));
                let spawner = client.clone();
                client.spawn(async move {
                    for round in 0..20 {
                        let pause = if world.chance(300) { 200 * MS } else { 2 * MS };
                        world.sleep(world.up_to(pause)).await;
                        let request = locks.lock(format!("{task} {round}")).lease(LEASE);
                        let acquired =
                            call_impatiently(&world, &log, "acquire", request.acquire()).await;
                        let Some(Ok(lock)) = acquired else { continue };
                        for _ in 0..world.below(3) {
                            world.sleep(world.up_to(2 * MS)).await;
                            if world.chance(500) {
                                let (held, world) = (lock.held(), world.clone());
                                let log = Arc::clone(&log);
                                spawner.spawn(async move {
                                    call_impatiently(
                                        &world,
                                        &log,
                                        "concurrent renew",
                                        held.renew_now(),
                                    )
                                    .await;
                                });
                            }
                            call_impatiently(&world, &log, "renew", lock.renew_now()).await;
                        }
                        if world.chance(300) {
                            call_impatiently(&world, &log, "inspect", locks.inspect("x")).await;
                        }
                        if world.chance(800) {
                            call_impatiently(&world, &log, "release", lock.release()).await;
                        }
                    }
                });
            }
            world.sleep(100 * SECOND).await;
        });
        let recorded = recorded.lock().unwrap();
        assert!(recorded.late.is_empty(), "seed {seed}: {:?}", recorded.late);
        assert!(recorded.open.is_empty(), "seed {seed}: {:?}", recorded.open);
    }
}
