//! Tests of fair locks, with the whole client in the simulation.

use std::assert_matches;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use tenure_client::{Config, Error, LockOptions, Locks};
use tenure_sim::{Client, ServerHandle, ServerModel, Sim, World};
use tenure_support::seeds;
use tenure_torture::checker::{Assumptions, CheckedRequest, Checker, Guard, RequestSpec};

const SERVER_MODELS: [ServerModel; 3] = [
    ServerModel::Redis8,
    ServerModel::Valkey9,
    ServerModel::Redis7,
];

const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Long enough that no lease and no waiter lease expires during a test.
const LONG: Duration = Duration::from_mins(10);
/// The round trip of a command, plus time for the driver.
const TRIP: Duration = ms(3);

#[derive(Clone)]
struct TestContext {
    world: World,
    server: ServerHandle,
    checker: Checker,
    /// Used to give each request of a test a different lease.
    request_count: Arc<AtomicU64>,
}

#[derive(Clone)]
struct Process {
    test: TestContext,
    machine: Client,
    locks: Locks,
}

fn simulate<F: Future<Output = ()> + Send + 'static>(
    seed_count: u64,
    test: impl Fn(TestContext) -> F,
) {
    for server_model in SERVER_MODELS {
        for seed in seeds(seed_count).map(|seed| seed + 1) {
            let mut sim = Sim::new(seed);
            let world = sim.world();
            let server = world.server("db", server_model);
            let checker = Checker::new(&world, &server, Assumptions::ALL);
            let (request_count, watched) = (Arc::default(), checker.clone());
            let running = test(TestContext {
                world,
                server,
                checker: checker.clone(),
                request_count,
            });
            sim.block_on(async move {
                running.await;
                watched.finish();
            });
            let violations = checker.violations();
            assert!(
                violations.is_empty(),
                "{server_model:?} {seed}: {violations:#?}"
            );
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
            .label(format!("c{}", machine.id()))
            .observe(self.checker.observer(&machine));
        let locks = machine.connect_config(&config).await.unwrap();
        Process {
            test: self.clone(),
            machine,
            locks,
        }
    }

    async fn processes<const N: usize>(&self) -> [Process; N] {
        let mut processes = Vec::new();
        for _ in 0..N {
            processes.push(self.process().await);
        }
        processes.try_into().ok().unwrap()
    }

    /// Returns the number of keys that end with `suffix`.
    fn keys(&self, suffix: &str) -> usize {
        let keys = self.server.keys();
        keys.iter()
            .filter(|(key, ..)| key.ends_with(suffix))
            .count()
    }
}

impl Process {
    fn spec(&self, waiter_lease: Duration) -> RequestSpec {
        let request_count = self.test.request_count.fetch_add(1, Ordering::Relaxed);
        RequestSpec {
            fair: Some(waiter_lease),
            ..RequestSpec::wait(LONG + ms(request_count), LONG)
        }
    }

    fn register(&self, spec: RequestSpec) -> (CheckedRequest, LockOptions) {
        let checked = self.test.checker.register(&self.machine, "n", spec);
        let options = checked.options();
        (checked, options)
    }

    /// Acquires the lock with a fair request.
    fn acquire(&self, waiter_lease: Duration) -> impl Future<Output = Guard> + Send + 'static {
        let (checked, options) = self.register(self.spec(waiter_lease));
        let acquiring = self.locks.lock("n").options(options).acquire();
        async move {
            checked.started(false);
            checked.acquired(acquiring.await.unwrap())
        }
    }

    /// Acquires the lock with `max_waiters` of 1, and drops it at once.
    fn wait_alone(&self) -> impl Future<Output = Result<(), Error>> + Send + 'static {
        let spec = RequestSpec {
            max_waiters: Some(1),
            ..self.spec(LONG)
        };
        let (checked, options) = self.register(spec);
        let acquiring = self.locks.lock("n").options(options).acquire();
        async move {
            checked.started(false);
            match acquiring.await {
                Ok(lock) => {
                    drop(checked.acquired(lock));
                    Ok(())
                }
                Err(error) => {
                    checked.failed(&error);
                    Err(error)
                }
            }
        }
    }

    async fn can_acquire(&self, fair: bool) -> bool {
        let spec = self.spec(LONG);
        let spec = RequestSpec {
            wait: tenure_client::Wait::Now,
            fair: spec.fair.filter(|_| fair),
            ..spec
        };
        let (checked, options) = self.register(spec);
        checked.started(false);
        match self.locks.lock("n").options(options).try_acquire().await {
            Ok(lock) => {
                checked.acquired(lock).release().await.unwrap();
                true
            }
            Err(Error::Taken { .. }) => {
                checked.refused();
                false
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Spawns a waiter that keeps the lock for `hold_time`. Pass the result to [`grant_time`].
    fn wait(&self, waiter_lease: Duration, hold_time: Duration) -> Arc<AtomicU64> {
        let (acquiring, world) = (self.acquire(waiter_lease), self.test.world.clone());
        let granted_at = Arc::new(AtomicU64::new(0));
        let slot = Arc::clone(&granted_at);
        self.machine.spawn(async move {
            let guard = acquiring.await;
            slot.store(world.now().as_micros() as u64, Ordering::Relaxed);
            world.sleep(hold_time).await;
            drop(guard);
        });
        granted_at
    }
}

/// Returns the time at which a waiter got the lock. Panics if it did not.
fn grant_time(granted_at: &AtomicU64) -> Duration {
    let micros = granted_at.load(Ordering::Relaxed);
    assert!(micros > 0, "the waiter never got the lock");
    Duration::from_micros(micros)
}

#[test]
fn rule_s19_lock_is_handed_over_in_order_of_arrival() {
    simulate(5, |test| async move {
        let processes: [Process; 3] = test.processes().await;
        let held = processes[0].acquire(LONG).await;
        let mut waiters = Vec::new();
        // Each process has several waiters, including the holder's process.
        for turn in [1, 0, 2, 1, 1, 0, 2, 0, 1] {
            waiters.push(processes[turn].wait(LONG, ms(5)));
            test.world.sleep(ms(20)).await;
        }
        let began = test.world.now();
        held.release().await.unwrap();
        test.world.sleep(Duration::from_secs(1)).await;
        let mut last = began;
        for granted_at in waiters {
            let granted_at = grant_time(&granted_at);
            assert!(
                granted_at > last && granted_at < last + ms(5) + 2 * TRIP,
                "{granted_at:?} {last:?}"
            );
            last = granted_at;
        }
        assert_eq!(
            test.keys(":queue") + test.keys(":alive") + test.keys("lock:n"),
            0
        );
    });
}

#[test]
fn rule_s19_waiter_keeps_its_place_by_sending_heartbeats() {
    simulate(3, |test| async move {
        let processes: [Process; 4] = test.processes().await;
        let held = processes[0].acquire(ms(300)).await;
        let first = processes[1].wait(ms(300), ms(5));
        // If a heartbeat were late, the queue would expire together with its only waiter.
        for _ in 0..500 {
            test.world.sleep(ms(10)).await;
            assert_eq!(test.keys(":queue"), 1);
        }
        let second = processes[2].wait(ms(300), ms(5));
        test.world.sleep(Duration::from_secs(5)).await;
        held.release().await.unwrap();
        test.world.sleep(ms(500)).await;
        assert!(grant_time(&first) < grant_time(&second));
    });
}

#[test]
fn rule_s19_try_acquire_does_not_overtake_waiters() {
    simulate(5, |test| async move {
        let processes: [Process; 3] = test.processes().await;
        let held = processes[0].acquire(LONG).await;
        // The lock is handed over to a waiter whose process is paused.
        let waiting = processes[1].wait(LONG, ms(5));
        test.world.sleep(ms(20)).await;
        processes[1].machine.pause();
        held.release().await.unwrap();
        // The lock is never free in between, not even for an unfair request.
        for fair in [false, true, false] {
            assert!(!processes[2].can_acquire(fair).await);
        }
        processes[1].machine.resume();
        test.world.sleep(ms(50)).await;
        assert!(grant_time(&waiting) > Duration::ZERO);
        assert!(processes[2].can_acquire(true).await);
    });
}

/// The attempt and the read that starts notifications arrive separately. The lock is released
/// between them.
#[test]
fn rule_s19_lock_handed_over_while_notifications_start_is_not_missed() {
    // One of these windows ends between the script and the `GET` that subscribes. The range is
    // wide, so that the script can change.
    for window in (1_000..10_000).step_by(32) {
        simulate(1, move |test| async move {
            let processes: [Process; 2] = test.processes().await;
            let held = processes[0].acquire(LONG).await;
            // Bytes that do not fit into the window are sent after the earlier bytes have arrived.
            let link = |link: &mut tenure_sim::Link| link.window = window;
            processes[1].machine.link(&test.server, link);
            let waiting = processes[1].wait(LONG, ms(5));
            test.world.sleep(Duration::from_micros(500)).await;
            held.release().await.unwrap();
            test.world.sleep(ms(50)).await;
            assert!(grant_time(&waiting) > Duration::ZERO);
        });
    }
}

#[test]
fn fair_waiter_relies_on_notifications() {
    simulate(1, |test| async move {
        let processes: [Process; 2] = test.processes().await;
        let held = processes[0].acquire(LONG).await;
        let waiting = processes[1].wait(LONG, ms(5));
        test.world.sleep(ms(1_000)).await;
        let before = test.server.executed_count();
        test.world.sleep(ms(2_000)).await;
        assert_eq!(test.server.executed_count(), before);
        held.release().await.unwrap();
        test.world.sleep(ms(50)).await;
        assert!(grant_time(&waiting) > Duration::ZERO);
    });
}

#[test]
fn rule_s19_cancelled_waiter_does_not_delay_the_next_one() {
    simulate(5, |test| async move {
        let processes: [Process; 3] = test.processes().await;
        let held = processes[0].acquire(LONG).await;
        let mut leaving = Box::pin(processes[1].acquire(LONG));
        let mut sleep = Box::pin(test.world.sleep(ms(20)));
        std::future::poll_fn(|cx| {
            assert!(leaving.as_mut().poll(cx).is_pending());
            sleep.as_mut().poll(cx)
        })
        .await;
        let second = processes[2].wait(LONG, ms(5));
        test.world.sleep(ms(20)).await;
        drop(leaving);
        test.world.sleep(ms(20)).await;
        let released = test.world.now();
        held.release().await.unwrap();
        test.world.sleep(ms(50)).await;
        assert!(grant_time(&second) < released + 2 * TRIP);
        assert_eq!(test.keys(":queue") + test.keys(":alive"), 0);
    });
}

#[test]
fn rule_s19_dead_waiters_delay_the_queue_by_at_most_twice_their_lease() {
    simulate(5, |test| async move {
        let processes: [Process; 6] = test.processes().await;
        let held = processes[0].acquire(ms(500)).await;
        for process in &processes[1..5] {
            process.wait(ms(500), ms(5));
            test.world.sleep(ms(20)).await;
        }
        let last = processes[5].wait(ms(500), ms(5));
        test.world.sleep(ms(700)).await;
        // Four waiters die just before the release. The lock is handed over to the first one, and
        // the others are skipped.
        processes[1..5].iter().for_each(|one| one.machine.kill());
        let released = test.world.now();
        held.release().await.unwrap();
        test.world.sleep(Duration::from_secs(3)).await;
        let waited = grant_time(&last) - released;
        assert!(waited <= ms(1_000) + 2 * TRIP, "{waited:?}");
        assert!(waited >= ms(400), "{waited:?}");
    });
}

/// Runs 400 turns while processes die, pause, lose their connections and cancel requests. The
/// checker reports any waiter that is overtaken.
#[test]
fn rule_s19_nobody_is_overtaken_in_hundreds_of_turns() {
    simulate(2, |test| async move {
        const TURNS: u64 = 400;
        const HOLD_TIME: Duration = ms(4);
        const WAITER_LEASE: Duration = ms(400);
        let turns = Arc::new(AtomicU64::new(0));
        for _ in 0..8 {
            let (test, turns) = (test.clone(), Arc::clone(&turns));
            test.clone().world.spawn(async move {
                while turns.load(Ordering::Relaxed) < TURNS {
                    let process = test.process().await;
                    let lifetime = ms(200) + test.world.up_to(Duration::from_secs(2));
                    for _ in 0..3 {
                        process
                            .clone()
                            .spawn_contender(HOLD_TIME, WAITER_LEASE, &turns);
                    }
                    test.world.sleep(lifetime).await;
                    match test.world.below(4) {
                        0 => process.machine.kill(),
                        1 => {
                            process.machine.pause();
                            test.world.sleep(test.world.up_to(WAITER_LEASE * 2)).await;
                            process.machine.resume();
                        }
                        2 => process.machine.cut(&test.server),
                        _ => {}
                    }
                    test.world.sleep(ms(100)).await;
                    process.machine.kill();
                }
            });
        }
        while turns.load(Ordering::Relaxed) < TURNS {
            let before = turns.load(Ordering::Relaxed);
            // The lease of a dead holder and the leases of dead waiters expire in this time.
            test.world.sleep(Duration::from_secs(10)).await;
            assert!(
                turns.load(Ordering::Relaxed) > before,
                "the queue makes no progress"
            );
        }
        let (in_turn, overtakings) = test.checker.fair_grants_and_overtakes();
        assert!(
            in_turn >= TURNS && overtakings == 0,
            "{in_turn} {overtakings}"
        );
        test.world.sleep(Duration::from_secs(20)).await;
    });
}

impl Process {
    /// Acquires and releases the lock in a loop, until the process is killed. Some requests are
    /// cancelled.
    fn spawn_contender(self, hold_time: Duration, waiter_lease: Duration, turns: &Arc<AtomicU64>) {
        let turns = Arc::clone(turns);
        self.machine.clone().spawn(async move {
            loop {
                let world = &self.test.world;
                let request_count = self.test.request_count.fetch_add(1, Ordering::Relaxed);
                let spec = RequestSpec {
                    fair: Some(waiter_lease),
                    ..RequestSpec::wait(ms(2_000 + request_count), Duration::from_mins(1))
                };
                let (checked, options) = self.register(spec);
                let mut acquiring = Box::pin(self.locks.lock("n").options(options).acquire());
                checked.started(false);
                let timeout = match world.chance(100) {
                    true => world.up_to(ms(100)),
                    false => LONG,
                };
                let mut sleep = Box::pin(world.sleep(timeout));
                let result = std::future::poll_fn(|cx| {
                    if let std::task::Poll::Ready(result) = acquiring.as_mut().poll(cx) {
                        return std::task::Poll::Ready(Some(result));
                    }
                    sleep.as_mut().poll(cx).map(|()| None)
                })
                .await;
                drop(acquiring);
                match result {
                    None => drop(checked),
                    Some(Err(error)) => checked.failed(&error),
                    Some(Ok(lock)) => {
                        let guard = checked.acquired(lock);
                        turns.fetch_add(1, Ordering::Relaxed);
                        world.sleep(world.up_to(hold_time)).await;
                        let _ = guard.release().await;
                    }
                }
                world.sleep(world.up_to(ms(10))).await;
            }
        });
    }
}

#[test]
fn rule_s19_waiter_refused_by_a_full_queue_leaves_no_trace() {
    simulate(3, |test| async move {
        let processes: [Process; 4] = test.processes().await;
        let held = processes[0].acquire(LONG).await;
        let first = processes[1].wait(LONG, ms(5));
        test.world.sleep(ms(20)).await;
        for _ in 0..3 {
            let began = test.world.now();
            let refused = processes[2].wait_alone().await;
            assert_matches!(refused, Err(Error::QueueFull));
            assert!(test.world.now() - began < 2 * TRIP);
        }
        // In the holder's process, one request may wait. The second one is refused without a
        // command.
        let mut own = Box::pin(processes[0].wait_alone());
        let pending = std::future::poll_fn(|cx| Poll::Ready(own.as_mut().poll(cx).is_pending()));
        assert!(pending.await);
        assert_matches!(processes[0].wait_alone().await, Err(Error::QueueFull));
        drop(own);
        held.release().await.unwrap();
        test.world.sleep(ms(500)).await;
        grant_time(&first);
        assert!(processes[3].wait_alone().await.is_ok());
        test.world.sleep(ms(500)).await;
        assert_eq!(test.keys(""), 0);
    });
}

/// A request that is refused at once frees its slot in the table, and the next request reuses the
/// slot.
#[test]
fn rule_s8_refused_request_is_answered_even_if_its_table_slot_is_reused() {
    simulate(1, |test| async move {
        let process = test.process().await;
        let held = process.acquire(LONG).await;
        let first = process.wait(LONG, ms(5));
        test.world.sleep(ms(20)).await;
        // While a command is in flight, requests are left to the driver.
        let checked = test
            .checker
            .register(&process.machine, "other", process.spec(LONG));
        let other = process.locks.lock("other").options(checked.options());
        let mut other = Box::pin(other.acquire());
        checked.started(false);
        let mut refused: Vec<_> = (0..3).map(|_| Box::pin(process.wait_alone())).collect();
        let mut other_waits = false;
        for _ in 0..2 {
            std::future::poll_fn(|cx| {
                other_waits = other_waits || other.as_mut().poll(cx).is_pending();
                refused.retain_mut(|one| match one.as_mut().poll(cx) {
                    Poll::Ready(result) => {
                        assert_matches!(result, Err(Error::QueueFull));
                        false
                    }
                    Poll::Pending => true,
                });
                Poll::Ready(())
            })
            .await;
            test.world.sleep(ms(20)).await;
        }
        assert!(other_waits);
        assert_eq!(refused.len(), 0, "some requests never completed");
        checked
            .acquired(other.await.unwrap())
            .release()
            .await
            .unwrap();
        held.release().await.unwrap();
        test.world.sleep(ms(50)).await;
        grant_time(&first);
    });
}
