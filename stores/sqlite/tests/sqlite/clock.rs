//! Tests of changes to the wall clock, in simulated time.

use std::assert_matches;
use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tempfile::TempDir;
use tenure_client::{Cause, Config, Error, Event, LockOptions, Locks, Observer};
use tenure_sim::{Client, Sim, World};
use tenure_support::Attempted;

const LEASE: Duration = Duration::from_secs(30);
const HOUR: Duration = Duration::from_hours(1);

/// The wall clock that all clients share. It stores its offset from the simulated time, in
/// microseconds.
#[derive(Clone, Default)]
struct WallClock(Arc<AtomicI64>);

impl WallClock {
    fn shift(&self, by: i64) {
        self.0.fetch_add(by, Ordering::Relaxed);
    }

    fn reader(&self, world: &World) -> impl Fn() -> u64 + Send + 'static {
        let (wall, world) = (self.clone(), world.clone());
        move || {
            let began = 1_800_000_000_000_000_i64;
            let passed = i64::try_from(world.now().as_micros()).unwrap();
            u64::try_from(began + passed + wall.0.load(Ordering::Relaxed)).unwrap()
        }
    }
}

/// Records the text of each `Event::ClockStepped`.
#[derive(Clone, Default)]
struct ClockSteps(Arc<Mutex<Vec<String>>>);

impl ClockSteps {
    fn steps(&self) -> Vec<String> {
        let mut recorded = self.0.lock().unwrap();
        std::mem::take(&mut *recorded)
    }
}

impl Observer for ClockSteps {
    fn event(&self, event: &Event<'_>) {
        if let Event::ClockStepped(step) = event {
            self.0.lock().unwrap().push(step.to_string());
        }
    }
}

pub(crate) struct Fixture {
    folder: TempDir,
    pub(crate) world: World,
    wall: WallClock,
}

impl Fixture {
    fn new(world: World) -> Fixture {
        Fixture {
            folder: TempDir::new().unwrap(),
            world,
            wall: WallClock::default(),
        }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.folder.path().join("locks.db")
    }

    async fn client(&self) -> (Locks, ClockSteps, Client) {
        let recorded = ClockSteps::default();
        let config = Config::in_file(self.path())
            .observe(recorded.clone())
            .defaults_for_locks(LockOptions::new().lease(LEASE));
        let (locks, client) = self.connect(&config).await;
        (locks, recorded, client)
    }

    pub(crate) async fn connect(&self, config: &Config) -> (Locks, Client) {
        let client = self.world.client();
        let clock = self.wall.reader(&self.world);
        let (locks, driver) =
            tenure_sqlite::open_by_clock(client.runtime(), config, clock).unwrap();
        client.spawn(driver);
        locks.ready().await.unwrap();
        (locks, client)
    }
}

pub(crate) fn simulate<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Fixture) -> F) {
    let mut sim = Sim::new(7);
    let fixture = Fixture::new(sim.world());
    sim.block_on(test(fixture));
}

#[test]
fn rule_s12_clock_change_is_reported_and_the_lock_is_kept() {
    for (by, expected) in [(HOUR, "forwards by"), (HOUR, "back by")] {
        simulate(|fixture| async move {
            let (locks, recorded, _) = fixture.client().await;
            let lock = locks.acquire("a").await.unwrap();
            fixture.world.sleep(LEASE * 3).await;
            assert_eq!(recorded.steps(), Vec::<String>::new());
            let by = i64::try_from(by.as_micros()).unwrap();
            fixture
                .wall
                .shift(if expected == "back by" { -by } else { by });
            fixture.world.sleep(LEASE * 3).await;
            let steps = recorded.steps();
            assert_matches!(&steps[..], [step] if step.contains(expected),
                "{steps:?}");
            assert!(lock.is_held());
            // Renewals use the new time, so the lock is still taken, and for at most one lease.
            let (others, ..) = fixture.client().await;
            let holder = others.try_acquire("a").await;
            let remaining = holder.holder().expect("it is held").remaining.unwrap();
            assert!(remaining <= LEASE, "{remaining:?}");
            assert!(lock.release().await.unwrap().confirmed);
        });
    }
}

#[test]
fn rule_s12_clock_change_without_a_lock_is_not_reported() {
    simulate(|fixture| async move {
        let (locks, recorded, _) = fixture.client().await;
        locks.acquire("a").await.unwrap().release().await.unwrap();
        fixture.wall.shift(3_600_000_000);
        locks.acquire("a").await.unwrap().release().await.unwrap();
        assert_eq!(recorded.steps(), Vec::<String>::new());
    });
}

#[test]
fn rule_s12_lock_taken_over_early_is_reported_lost_at_the_next_renewal() {
    simulate(|fixture| async move {
        let (locks, ..) = fixture.client().await;
        let (others, ..) = fixture.client().await;
        let lock = locks.lock("a").fenced().acquire().await.unwrap();
        fixture.wall.shift(3_600_000_000);
        let next = others.lock("a").fenced().acquire().await.unwrap();
        assert!(next.fence() > lock.fence());
        let lost = lock.lost().await;
        assert_eq!(lost.cause, Cause::Replaced);
        assert!(fixture.world.now() < LEASE);
        assert!(next.is_held() && !lock.is_held());
    });
}

#[test]
fn rule_s14_fences_grow_even_if_the_clock_is_set_back() {
    simulate(|fixture| async move {
        let (locks, ..) = fixture.client().await;
        let mut last = None;
        for _ in 0..5 {
            let lock = locks.lock("a").fenced().acquire().await.unwrap();
            assert!(lock.fence() > last);
            last = lock.fence();
            lock.release().await.unwrap();
            fixture.wall.shift(-3_600_000_000);
        }
        // A counter that is more than a day ahead of the clock is an error.
        fixture.wall.shift(-90_000_000_000);
        let refused = locks.lock("a").fenced().try_acquire().await;
        assert_matches!(refused, Err(Error::Misconfigured(_)));
    });
}

#[test]
fn rule_s6_lock_of_a_dead_process_is_free_when_its_lease_ends() {
    simulate(|fixture| async move {
        let (locks, _, client) = fixture.client().await;
        let (others, ..) = fixture.client().await;
        let lock = locks.lock("a").no_renew().acquire().await.unwrap();
        let began = fixture.world.now();
        client.kill();
        let next = others.acquire("a").await.unwrap();
        let took = fixture.world.now() - began;
        assert!(took >= LEASE - Duration::from_millis(1), "{took:?}");
        assert!(took < LEASE + Duration::from_secs(1), "{took:?}");
        assert!(!lock.is_held() && next.is_held());
    });
}

#[test]
fn rule_s9_waiter_gets_a_lock_released_by_another_process_within_one_poll() {
    simulate(|fixture| async move {
        let (locks, ..) = fixture.client().await;
        let (others, ..) = fixture.client().await;
        let lock = locks.acquire("a").await.unwrap();
        let world = fixture.world.clone();
        let waiting = others.acquire("a");
        let freed = Arc::new(Mutex::new(Duration::ZERO));
        let at = Arc::clone(&freed);
        fixture.world.spawn(async move {
            world.sleep(Duration::from_secs(100)).await;
            *at.lock().unwrap() = world.now();
            lock.release().await.unwrap();
        });
        let next = waiting.await.unwrap();
        let took = fixture.world.now() - *freed.lock().unwrap();
        assert!(took <= Duration::from_millis(30), "{took:?}");
        next.release().await.unwrap();
    });
}

#[test]
fn rule_s19_fair_waiters_in_other_processes_get_their_turn_within_one_poll() {
    simulate(|fixture| async move {
        let mut clients = Vec::new();
        for _ in 0..4 {
            clients.push(fixture.client().await.0);
        }
        let order = Arc::new(Mutex::new(Vec::new()));
        let first = clients[0].lock("a").fair().acquire().await.unwrap();
        for (turn, locks) in clients.iter().enumerate().skip(1) {
            let (locks, order) = (locks.clone(), Arc::clone(&order));
            fixture.world.spawn(async move {
                let lock = locks.lock("a").fair().acquire().await.unwrap();
                order.lock().unwrap().push(turn);
                lock.release().await.unwrap();
            });
            fixture.world.sleep(Duration::from_millis(200)).await;
        }
        let began = fixture.world.now();
        first.release().await.unwrap();
        while order.lock().unwrap().len() < 3 {
            fixture.world.sleep(Duration::from_millis(1)).await;
            assert!(fixture.world.now() - began < Duration::from_millis(200));
        }
        assert_eq!(*order.lock().unwrap(), [1, 2, 3]);
    });
}

#[test]
fn rule_s19_full_queue_refuses_a_waiter_from_another_process() {
    simulate(|fixture| async move {
        let mut clients = Vec::new();
        for _ in 0..3 {
            clients.push(fixture.client().await.0);
        }
        let held = clients[0].lock("a").fair().acquire().await.unwrap();
        let waiting = Arc::new(Mutex::new(false));
        let (locks, served) = (clients[1].clone(), Arc::clone(&waiting));
        fixture.world.spawn(async move {
            let lock = locks.lock("a").max_waiters(1).acquire().await.unwrap();
            *served.lock().unwrap() = true;
            lock.release().await.unwrap();
        });
        fixture.world.sleep(Duration::from_secs(1)).await;
        let refused = clients[2].lock("a").max_waiters(1).acquire().await;
        assert_matches!(refused, Err(Error::QueueFull));
        held.release().await.unwrap();
        fixture.world.sleep(Duration::from_secs(1)).await;
        assert!(*waiting.lock().unwrap());
        let lock = clients[2].lock("a").max_waiters(1).acquire().await.unwrap();
        assert!(lock.is_held());
    });
}

#[test]
fn expired_rows_are_deleted_after_a_day() {
    simulate(|fixture| async move {
        let (locks, ..) = fixture.client().await;
        for index in 0..20 {
            let request = locks.lock(format!("name {index}")).fenced();
            request.acquire().await.unwrap().abandon();
        }
        let rows = |fixture: &Fixture| {
            let file = rusqlite::Connection::open(fixture.path()).unwrap();
            ["tenure_locks", "tenure_fences"].map(|table| {
                let count = format!("select count(*) from {table}");
                file.query_row(&count, [], |row| row.get::<_, i64>(0))
                    .unwrap()
            })
        };
        // A new client keeps rows that expired less than a day ago, because the clock may just be
        // wrong.
        fixture.world.sleep(HOUR).await;
        fixture.client().await;
        assert_eq!(rows(&fixture), [20, 20]);
        fixture.world.sleep(25 * HOUR).await;
        fixture.client().await;
        assert_eq!(rows(&fixture), [0, 0]);
    });
}

#[test]
fn fence_of_a_held_lock_is_kept_for_more_than_a_day() {
    simulate(|fixture| async move {
        let (locks, ..) = fixture.client().await;
        let lock = locks.lock("a").lease(20 * HOUR).fenced().await.unwrap();
        let file = rusqlite::Connection::open(fixture.path()).unwrap();
        let age = 25 * HOUR.as_micros() as u64;
        let backdate = format!("update tenure_fences set fence = fence - {age}");
        file.execute(&backdate, []).unwrap();

        let (new_client, ..) = fixture.client().await;
        let inspection = new_client.inspect("a").await.unwrap().unwrap();
        assert_eq!(inspection.fence, Some(lock.fence().unwrap() - age));
    });
}

#[test]
fn queued_waiters_do_not_keep_waking_each_other() {
    simulate(|fixture| async move {
        let (locks, ..) = fixture.client().await;
        let _held = locks.acquire("a").await.unwrap();
        for _ in 0..2 {
            let (waiter, ..) = fixture.client().await;
            let waiting = waiter.lock("a").fair().acquire();
            fixture.world.spawn(async move { drop(waiting.await) });
        }
        let file = rusqlite::Connection::open(fixture.path()).unwrap();
        let mut versions: Vec<i64> = Vec::new();
        for _ in 0..400 {
            fixture.world.sleep(Duration::from_millis(25)).await;
            let version = file.pragma_query_value(None, "data_version", |row| row.get(0));
            versions.push(version.unwrap());
        }
        versions.dedup();
        assert!(versions.len() < 60, "{} writes in 10 s", versions.len());
    });
}

#[test]
fn remaining_time_never_exceeds_the_lease() {
    simulate(|fixture| async move {
        // The file stores whole milliseconds, so it rounds this expiry up.
        fixture.wall.shift(1);
        let (locks, ..) = fixture.client().await;
        let _lock = locks.acquire("a").await.unwrap();
        let inspection = locks.inspect("a").await.unwrap().unwrap();
        assert_eq!(inspection.remaining, Some(LEASE));
    });
}
