//! Tests of shared locks and semaphores, with the whole client in the simulation.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tenure_client::{Config, Locks, Request};
use tenure_sim::internal;
use tenure_sim::{Client, ServerHandle, ServerModel, Sim, World};
use tenure_support::Attempted;

const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Long enough that no lease expires during a test.
const LONG: Duration = Duration::from_mins(10);

struct TestContext {
    world: World,
    server: ServerHandle,
}

struct Process {
    machine: Client,
    locks: Locks,
}

fn simulate<F: Future<Output = ()> + Send + 'static>(test: impl Fn(TestContext) -> F) {
    for server_model in ServerModel::ALL {
        for seed in 0..5 {
            let mut sim = Sim::new(seed);
            let world = sim.world();
            let server = world.server("db", server_model);
            sim.block_on(test(TestContext { world, server }));
        }
    }
}

impl TestContext {
    /// Connects a client that does not poll. Its waiters only send heartbeats.
    async fn process(&self) -> Process {
        let machine = self.world.client();
        machine.link(&self.server, |link| link.latency = (ms(1), ms(1)));
        let config = Config::from_url("redis://db").unwrap();
        let config = config
            .max_poll_interval(Duration::MAX)
            .reply_timeout(ms(100));
        let locks = machine.connect_config(&config).await.unwrap();
        Process { machine, locks }
    }

    /// Loses the reply to the next command of a process. The outage is long enough for the client
    /// to give up the connection.
    fn lose_the_reply(&self, process: &Process) {
        let (machine, server) = (process.machine.clone(), self.server.clone());
        let world = self.world.clone();
        self.world.clone().spawn(async move {
            // The command is in flight for 1 ms.
            world.sleep(Duration::from_micros(500)).await;
            machine.link(&server, |link| link.silent = true);
            world.sleep(ms(150)).await;
            machine.link(&server, |link| link.silent = false);
        });
    }
}

impl Process {
    fn permit(&self, limit: u32) -> Request {
        let request = self.locks.lock("n").lease(LONG);
        // Single attempts skip a wait from `options`.
        request.waiter_lease(LONG).options(
            tenure_client::LockOptions::new()
                .limit(limit)
                .wait(ms(5_000)),
        )
    }
}

#[test]
fn rule_s20_unanswered_attempt_does_not_keep_a_second_permit() {
    simulate(|test| async move {
        let [a, b] = [test.process().await, test.process().await];
        let _held = a.permit(2).acquire().await.unwrap();
        test.lose_the_reply(&b);
        let lock = b.permit(2).acquire().await.unwrap();
        assert!(lock.is_held());
    });
}

#[test]
fn permit_without_renewals_is_checked_after_a_reconnect() {
    simulate(|test| async move {
        let process = test.process().await;
        let permit = process.permit(2).no_renew().acquire().await.unwrap();
        for is_kept in [true, false] {
            process.machine.cut(&test.server);
            if !is_kept {
                test.server.delete("lock:n");
            }
            test.world.sleep(ms(1_000)).await;
            assert_eq!(permit.is_held(), is_kept);
        }
    });
}

#[test]
fn rule_s9_lock_set_makes_no_further_attempt_after_an_error_at_its_deadline() {
    simulate(|test| async move {
        let locks = test.process().await.locks;
        test.server.make_list("lock:b");
        let request = locks.lock_all(["a", "b"]).wait(Duration::ZERO);
        request.acquire().await.unwrap_err();

        // Each attempt ends with the question for the type of the key.
        let executed = test.server.executed();
        let attempts = executed.iter().filter(|it| it.command[0] == b"TYPE");
        assert_eq!(attempts.count(), 1);
    });
}

#[test]
fn rule_s20_attempt_executed_twice_takes_only_one_permit() {
    simulate(|test| async move {
        let [a, b] = [test.process().await, test.process().await];
        let _held = a.permit(2).acquire().await.unwrap();
        test.server.repeat_commands(1);
        let lock = b.permit(2).try_acquire().await.acquired();
        lock.expect("a permit is free").release().await.unwrap();
        let lock = a.permit(2).try_acquire().await.acquired();
        assert!(lock.is_some());
    });
}

#[test]
fn rule_s20_limit_of_a_holder_applies_while_it_renews() {
    simulate(|test| async move {
        let [a, b] = [test.process().await, test.process().await];
        let lease = ms(500);
        let _first = a.permit(2).lease(lease).acquire().await.unwrap();
        let _second = b.permit(2).lease(lease).acquire().await.unwrap();
        test.world.sleep(lease * 4).await;
        let third = b.permit(5).try_acquire().await.acquired();
        assert!(third.is_none());
    });
}

#[test]
fn rule_s7_shared_lock_survives_a_repeated_or_unanswered_token_rotation() {
    simulate(|test| async move {
        let process = test.process().await;
        let lock = process
            .permit(2)
            .lease(ms(1_000))
            .rotate_token()
            .acquire()
            .await
            .unwrap();
        test.server.repeat_commands(1);
        lock.renew_now().await.unwrap();
        test.lose_the_reply(&process);
        let _ = lock.renew_now().await;
        test.world.sleep(ms(500)).await;
        lock.renew_now().await.unwrap();
        assert!(lock.release().await.unwrap().confirmed);
    });
}

/// After a process has written a key, it gets no notifications for the key until it reads the key
/// again.
#[test]
fn rule_s9_waiter_is_woken_after_its_own_process_renewed_a_permit() {
    simulate(|test| async move {
        let [a, b] = [test.process().await, test.process().await];
        let own = a.permit(2).acquire().await.unwrap();
        let other = b.permit(2).acquire().await.unwrap();
        let (world, waiting) = (test.world.clone(), a.permit(2).acquire());
        test.world.spawn(async move {
            world.sleep(ms(100)).await;
            own.renew_now().await.unwrap();
            world.sleep(ms(100)).await;
            other.release().await.unwrap();
            world.sleep(ms(5_000)).await;
            drop(own);
        });
        let began = test.world.now();
        assert!(waiting.await.unwrap().is_held());
        let took = test.world.now() - began;
        assert!(took < ms(250), "{took:?}");
    });
}

/// The outage is longer than the lease of the lock, but shorter than the waiter lease.
#[test]
fn rule_s6_waiter_that_gives_up_during_an_outage_leaves_the_queue_afterwards() {
    simulate(|test| async move {
        let [a, b] = [test.process().await, test.process().await];
        let held = a.permit(1).acquire().await.unwrap();
        let waiting = b.permit(2).lease(ms(500)).wait(ms(100)).acquire();
        let (world, server, machine) = (test.world.clone(), test.server.clone(), b.machine.clone());
        test.world.spawn(async move {
            world.sleep(ms(50)).await;
            machine.link(&server, |link| link.refuses = true);
            machine.cut(&server);
            world.sleep(ms(3_000)).await;
            machine.link(&server, |link| link.refuses = false);
        });
        assert!(waiting.await.is_err());
        test.world.sleep(ms(10_000)).await;
        held.release().await.unwrap();
        let left = test.server.keys();
        assert!(left.is_empty(), "{left:?}");
    });
}

/// Returns whether a request with a limit of 2 is refused.
async fn is_full(process: &Process) -> bool {
    let attempt = process.permit(2).try_acquire().await;
    attempt.acquired().is_none()
}

#[test]
fn rule_s20_permit_that_expires_by_a_clock_step_is_granted_only_once() {
    simulate(|test| async move {
        let [a, b] = [test.process().await, test.process().await];
        let stays = a.permit(2).acquire().await.unwrap();
        let expires = a.permit(2).lease(ms(10_000)).acquire().await.unwrap();
        test.server.step_clock(20_000);
        let next = b.permit(2).acquire().await.unwrap();
        assert!(expires.renew_now().await.is_err() && !expires.is_held());
        drop(expires);
        stays.renew_now().await.unwrap();
        next.renew_now().await.unwrap();
        assert!(is_full(&b).await);
    });
}

#[test]
fn rule_s20_abandoned_permit_is_free_later_if_the_clock_is_set_back() {
    simulate(|test| async move {
        let [a, b] = [test.process().await, test.process().await];
        let stays = a.permit(2).lease(ms(1_000)).acquire().await.unwrap();
        let abandoned = a.permit(2).lease(ms(1_000)).acquire().await.unwrap();
        abandoned.abandon();
        test.server.step_clock(-2_000);
        test.world.sleep(ms(2_950)).await;
        assert!(is_full(&b).await);
        test.world.sleep(ms(100)).await;
        let next = b.permit(2).try_acquire().await.acquired();
        assert!(next.is_some() && stays.is_held() && is_full(&b).await);
    });
}

#[test]
fn rule_s20_connection_cut_before_the_grant_takes_only_one_permit() {
    // The cut comes while the first attempt is in flight, or while the request is in the queue.
    for cut_after in [Duration::from_micros(500), ms(50)] {
        simulate(|test| async move {
            let [a, b] = [test.process().await, test.process().await];
            let first = a.permit(2).acquire().await.unwrap();
            let second = a.permit(2).acquire().await.unwrap();
            let (world, server, machine) =
                (test.world.clone(), test.server.clone(), b.machine.clone());
            test.world.spawn(async move {
                world.sleep(cut_after).await;
                machine.link(&server, |link| link.refuses = true);
                machine.cut(&server);
                world.sleep(ms(10)).await;
                first.release().await.unwrap();
                second.release().await.unwrap();
                machine.link(&server, |link| link.refuses = false);
            });
            let lock = b.permit(2).acquire().await.unwrap();
            let other = a.permit(2).try_acquire().await.acquired();
            assert!(lock.is_held() && other.is_some() && is_full(&a).await);
        });
    }
}

/// Returns how long the next step of a loop takes.
type Time = fn(&World) -> Duration;

/// Acquires, works and pauses in a loop. Returns the number of grants.
fn run_loop(world: &World, request: Request, work: Time, pause: Option<Time>) -> Arc<AtomicU32> {
    let clock = world.clone();
    let grants = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&grants);
    world.spawn(async move {
        while let Ok(lock) = request.clone().acquire().await {
            counted.fetch_add(1, Ordering::Relaxed);
            clock.sleep(work(&clock)).await;
            let _ = lock.release().await;
            if let Some(pause) = pause {
                clock.sleep(pause(&clock)).await;
            }
        }
    });
    grants
}

fn total(counts: &[Arc<AtomicU32>]) -> u32 {
    counts.iter().map(|it| it.load(Ordering::Relaxed)).sum()
}

/// Each reader is older than the writer when it becomes first, so they enter one by one.
#[test]
fn readers_beside_a_writer_that_always_waits_send_few_bytes() {
    let mut sim = Sim::new(1);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    sim.block_on(async move {
        let reading = world.client();
        let readers = reading.connect(&server).await.unwrap();
        let writers = world.client().connect(&server).await.unwrap();
        let _writes =
            [(); 2].map(|()| run_loop(&world, writers.lock("n").fair(), |_| ms(100), None));
        let reads =
            [(); 100].map(|()| run_loop(&world, readers.lock("n").shared(), |_| ms(30), None));

        world.sleep(Duration::from_secs(14)).await;
        let grants = total(&reads);
        let bytes = internal::traffic(&reading).bytes / u64::from(grants);
        assert!(
            grants > 300 && bytes <= 1_700,
            "{bytes} bytes for each of {grants} grants"
        );
    });
}

/// When the writer is done, the readers must enter together, before it asks again.
#[test]
fn readers_beside_a_frequent_writer_keep_their_rate() {
    let count_reads = |seed| {
        let mut sim = Sim::new(seed);
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        sim.block_on(async move {
            let connect = async || {
                let machine = world.client();
                machine.link(&server, |link| link.latency = (ms(5), ms(5)));
                machine.connect(&server).await.unwrap()
            };
            let readers = connect().await;
            let writer = connect().await;
            let pause: Time = |world| ms(25) + world.up_to(ms(50));
            let _writes = run_loop(&world, writer.lock("n").fair(), |_| ms(5), Some(pause));
            let work: Time = |world| ms(15) + world.up_to(ms(30));
            let reads = [(); 50].map(|()| run_loop(&world, readers.lock("n").shared(), work, None));

            world.sleep(Duration::from_secs(5)).await;
            total(&reads)
        })
    };
    let reads: u32 = (0..3).map(count_reads).sum();
    // If the first reader after each writer only probed, there would be about 3,700.
    assert!(reads >= 5_000, "{reads} reads");
}

#[test]
fn key_expires_with_the_holder_that_a_forced_release_leaves() {
    simulate(|test| async move {
        let locks = test.process().await.locks;
        let reader = |lease| locks.lock("n").shared().lease(lease).acquire();
        let long = reader(LONG).await.unwrap();
        let _short = reader(ms(3_000)).await.unwrap();
        let removed = locks.release_by_token("n", &long.token().unwrap()).await;
        assert!(removed.unwrap().is_some());
        let left = locks.inspect("n").await.unwrap().unwrap().remaining;
        assert!(left.is_some_and(|left| left <= ms(3_000)), "{left:?}");
    });
}
