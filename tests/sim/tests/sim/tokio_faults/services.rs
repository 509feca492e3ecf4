//! Five small services. Each has one mistake that users make, unless it is fixed.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tenure_client::{Config, Error, Held, Locks, RunError};
use tenure_sim::{FaultTest, check_seeds};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::tokio_faults::{LEASE, network};

/// The time of one request to the database.
const WORK: Duration = Duration::from_millis(600);

/// What the replicas share.
#[derive(Default)]
struct Database {
    highest_fence: Option<u64>,
    counter: u64,
    writes: u64,
    /// For each fence, the writes that came after a write with a higher one.
    stale_writes: BTreeMap<Option<u64>, u64>,
}

impl Database {
    fn append(&mut self, fence: Option<u64>) {
        self.writes += 1;
        self.highest_fence = self.highest_fence.max(fence);
        if fence < self.highest_fence {
            *self.stale_writes.entry(fence).or_default() += 1;
        }
    }
}

#[derive(Clone)]
struct App {
    is_fixed: bool,
    database: Arc<Mutex<Database>>,
}

impl App {
    fn database(&self) -> MutexGuard<'_, Database> {
        self.database.lock().unwrap()
    }

    /// The fix: the database rejects a fence that is lower than one it has seen.
    async fn increment(&self, held: &Held) {
        let counter = {
            let mut database = self.database();
            database.highest_fence = database.highest_fence.max(held.fence());
            database.counter
        };
        sleep(WORK).await;
        let mut database = self.database();
        if !self.is_fixed || held.fence() == database.highest_fence {
            database.counter = counter + 1;
            database.writes += 1;
        }
    }

    async fn count_under_run(self, locks: Locks) -> Result<(), Error> {
        loop {
            let request = locks.lock("counter").lease(LEASE).fenced();
            let app = &self;
            let result = request.run(|held| async move { app.increment(&held).await });
            if let Err(RunError::NotStarted(error)) = result.await {
                return Err(error);
            }
            sleep(WORK).await;
        }
    }

    async fn count_under_lead(self, locks: Locks) -> Result<(), Error> {
        let app = &self;
        let work = |term| async move {
            loop {
                app.increment(&term).await;
            }
        };
        let request = locks.lock("counter").lease(LEASE).fenced();
        request
            .lead(pending::<()>(), work)
            .await
            .map(drop::<Option<()>>)
    }

    /// The fix: a `JoinSet` cancels the task with the work.
    async fn spawn_under_lead(self, locks: Locks) -> Result<(), Error> {
        let work = |term: Held| {
            let app = self.clone();
            let task = async move {
                loop {
                    sleep(WORK).await;
                    app.database().append(term.fence());
                }
            };
            let is_fixed = self.is_fixed;
            async move {
                let mut tasks = JoinSet::new();
                match is_fixed {
                    true => drop(tasks.spawn(task)),
                    false => drop(tokio::spawn(task)),
                }
                pending::<Result<(), Error>>().await
            }
        };
        let request = locks.lock("log").lease(LEASE).fenced();
        request.lead(pending::<()>(), work).await.map(drop)
    }

    /// Charges for one order after another. The fix: `at_most_once`.
    async fn charge_once(self, locks: Locks) -> Result<(), Error> {
        loop {
            let order = self.database().counter;
            let mut request = locks.lock(format!("order:{order}")).lease(LEASE);
            if self.is_fixed {
                request = request.at_most_once();
            }
            let charge = |_| async {
                self.database().writes += 1;
                sleep(WORK).await;
                Ok(())
            };
            if let Ok(_) | Err(Error::NoResult { .. }) = request.once(1000 * LEASE, charge).await {
                let mut database = self.database();
                database.counter = database.counter.max(order + 1);
            }
        }
    }

    /// Records who believes that it leads. The fix: the replica of the server confirms the lock.
    async fn trust_the_lock(self, locks: Locks) -> Result<(), Error> {
        let mut request = locks.lock("leader").lease(LEASE).fenced();
        if self.is_fixed {
            request = request.replicas(1, LEASE / 5);
        }
        let app = &self;
        let work = |term: Held| async move {
            while term.is_held() {
                app.database().append(term.fence());
                sleep(WORK / 3).await;
            }
            pending::<Result<(), Error>>().await
        };
        request.lead(pending::<()>(), work).await.map(drop)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mistake {
    NoFenceUnderRun,
    NoFenceUnderLead,
    TaskOutlivesLock,
    RepeatedEffect,
    TrustAcrossFailover,
}

impl Mistake {
    const ALL: [Mistake; 5] = [
        Mistake::NoFenceUnderRun,
        Mistake::NoFenceUnderLead,
        Mistake::TaskOutlivesLock,
        Mistake::RepeatedEffect,
        Mistake::TrustAcrossFailover,
    ];

    async fn service(self, app: App, locks: Locks) -> Result<(), Error> {
        match self {
            Mistake::NoFenceUnderRun => app.count_under_run(locks).await,
            Mistake::NoFenceUnderLead => app.count_under_lead(locks).await,
            Mistake::TaskOutlivesLock => app.spawn_under_lead(locks).await,
            Mistake::RepeatedEffect => app.charge_once(locks).await,
            Mistake::TrustAcrossFailover => app.trust_the_lock(locks).await,
        }
    }

    fn has_done_harm(self, app: &App) -> bool {
        let database = app.database();
        assert!(database.writes >= 10, "{self:?} has hardly worked");
        match self {
            Mistake::NoFenceUnderRun | Mistake::NoFenceUnderLead => {
                database.writes > database.counter
            }
            // A pause can always cause one stale write.
            Mistake::TaskOutlivesLock => database.stale_writes.values().any(|count| *count > 1),
            // The last order may be unfinished.
            Mistake::RepeatedEffect => database.writes > database.counter + 1,
            Mistake::TrustAcrossFailover => !database.stale_writes.is_empty(),
        }
    }

    fn test(self) -> FaultTest {
        match self {
            Mistake::TrustAcrossFailover => FaultTest::new(LEASE).server_failovers(),
            _ => FaultTest::new(LEASE),
        }
    }

    fn shows(self, test: &FaultTest, seed: u64, is_fixed: bool) -> bool {
        let app = App {
            is_fixed,
            database: Arc::default(),
        };
        test.run(seed, |locks| self.service(app.clone(), locks));
        self.has_done_harm(&app)
    }

    fn shows_on_turmoil(self, seed: u64, is_fixed: bool) -> bool {
        let app = App {
            is_fixed,
            database: Arc::default(),
        };
        let shared = app.clone();
        let (sim, mut network) = network(seed);
        let service = move |locks| self.service(shared.clone(), locks);
        self.test().run_on_turmoil(&sim, &mut network, service);
        self.has_done_harm(&app)
    }
}

#[test]
fn twenty_seeds_find_each_mistake_and_the_same_seed_passes_after_the_fix() {
    for mistake in Mistake::ALL {
        let seed = (0..20).find(|seed| mistake.shows(&mistake.test(), *seed, false));
        let seed = seed.unwrap_or_else(|| panic!("{mistake:?}"));
        assert!(!mistake.shows(&mistake.test(), seed, true), "{mistake:?}");
    }
}

#[test]
fn pause_can_land_before_the_first_step_of_the_work() {
    let writes_late = |seed| {
        let database = Arc::new(Mutex::new(Database::default()));
        FaultTest::new(LEASE).instant_work().run(seed, |locks| {
            let database = Arc::clone(&database);
            async move {
                let database = &database;
                let write =
                    |held: Held| async move { database.lock().unwrap().append(held.fence()) };
                loop {
                    let request = locks.lock("log").lease(LEASE).fenced();
                    if let Err(RunError::NotStarted(error)) = request.run(write).await {
                        return Err::<(), _>(error);
                    }
                    sleep(WORK).await;
                }
            }
        });
        !database.lock().unwrap().stale_writes.is_empty()
    };
    assert!((0..20).any(writes_late));
}

#[test]
#[ignore = "slow; `cargo xtask verify services` runs it"]
fn two_hundred_seeds_pass_after_each_fix() {
    for mistake in Mistake::ALL {
        check_seeds(0..200, |seed| {
            assert!(!mistake.shows(&mistake.test(), seed, true), "{mistake:?}");
        });
    }
}

/// Turmoil cannot pause a spawned task, so it cannot tell whether that task outlives its lock.
#[test]
fn turmoil_finds_the_mistakes_in_locked_work() {
    for mistake in Mistake::ALL
        .into_iter()
        .filter(|it| *it != Mistake::TaskOutlivesLock)
    {
        let seed = (0..20).find(|seed| mistake.shows_on_turmoil(*seed, false));
        let seed = seed.unwrap_or_else(|| panic!("{mistake:?}"));
        assert!(!mistake.shows_on_turmoil(seed, true), "{mistake:?}");
    }
}

#[test]
fn two_leaders_need_a_server_that_forgets_and_wait_after_restart_prevents_them() {
    let shows = |test: &FaultTest, seed| Mistake::TrustAcrossFailover.shows(test, seed, false);
    let restarts = FaultTest::new(LEASE).server_restarts();
    let seed = (0..20).find(|seed| shows(&restarts, *seed)).unwrap();
    assert!(!shows(&FaultTest::new(LEASE), seed));
    let config = Config::from_url("redis://redis?wait_after_restart=3s").unwrap();
    assert!(!shows(&restarts.config(config), seed));
}
