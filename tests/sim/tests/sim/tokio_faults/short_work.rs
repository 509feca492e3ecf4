//! Mistakes in work of 20 ms, with a database that takes 5 ms. The test is that of the manual.

use std::panic::catch_unwind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::{Error, Held, Locks, Request};
use tenure_sim::{FaultTest, check_seeds};
use tokio::time::{Instant, sleep};

use crate::tokio_faults::{KNOWN_SEED, LEASE, SECOND, ask_once};

const CALL: Duration = Duration::from_millis(5);
const WORK: Duration = Duration::from_millis(20);
pub(super) const LOST: &str = "an update was lost";
const STOPPED: &str = "the work has stopped";

#[derive(Default)]
struct Row {
    fence: Option<u64>,
    counter: u64,
    writes: u64,
    written_at: Duration,
}

#[derive(Clone, Default)]
pub(super) struct Database(Arc<Mutex<Row>>);

impl Database {
    async fn read(&self, fence: Option<u64>) -> u64 {
        sleep(CALL).await;
        let mut row = self.0.lock().unwrap();
        row.fence = row.fence.max(fence);
        row.counter
    }

    async fn write(&self, fence: Option<u64>, counter: u64) {
        sleep(CALL).await;
        let mut row = self.0.lock().unwrap();
        if fence == row.fence {
            row.counter = counter;
            row.writes += 1;
            row.written_at = tenure_sim::now();
            tenure_sim::log(format!("writes {counter}"));
        }
    }

    /// Without `.fenced()`, the fence is `None`, and the database accepts every write.
    pub(super) async fn increment(&self, fence: Option<u64>) -> Result<(), Error> {
        let counter = self.read(fence).await;
        sleep(WORK).await;
        self.write(fence, counter + 1).await;
        Ok(())
    }

    pub(super) fn check(&self, end: Duration) {
        let row = self.0.lock().unwrap();
        assert!(row.counter == row.writes, "{LOST}");
        assert!(row.written_at + 2 * LEASE > end, "{STOPPED}");
    }

    async fn increment_if_held(&self, held: &Held) -> Result<(), Error> {
        let counter = self.read(held.fence()).await;
        sleep(WORK).await;
        if held.is_held() {
            self.write(held.fence(), counter + 1).await;
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Mistake {
    DroppedGuard,
    NoFenceUnderGuard,
    NoFenceInSpawnedTask,
    NoFenceUnderRun,
    NoFenceUnderLockAll,
    CheckAndThenWrite,
    OppositeOrders,
    SecondAcquire,
}

use Mistake::*;

/// Each mistake, how it fails, and how many of 20 seeds must show that.
const MISTAKES: [(Mistake, &str, usize); 8] = [
    (DroppedGuard, LOST, 15),
    (NoFenceUnderGuard, LOST, 10),
    (NoFenceInSpawnedTask, LOST, 10),
    (NoFenceUnderRun, LOST, 5),
    (NoFenceUnderLockAll, LOST, 5),
    (CheckAndThenWrite, LOST, 5),
    (OppositeOrders, STOPPED, 14),
    (SecondAcquire, STOPPED, 15),
];

#[derive(Clone)]
struct Service {
    mistake: Mistake,
    is_fixed: bool,
    locks: Locks,
    database: Database,
}

impl Service {
    async fn run(self) -> Result<(), Error> {
        for round in 0.. {
            match self.step(round).await {
                // The step is over, and its fence has kept it harmless.
                Err(Error::FinishedAfterLoss(_)) => {}
                Err(error) if !error.is_retryable() => return Err(error),
                _ => sleep(SECOND / 2).await,
            }
        }
        Ok(())
    }

    fn is_fenced(&self) -> bool {
        self.is_fixed || matches!(self.mistake, OppositeOrders | SecondAcquire)
    }

    fn request(&self, name: &str) -> Request {
        let request = self.locks.lock(name).lease(LEASE);
        if self.is_fenced() {
            request.fenced()
        } else {
            request
        }
    }

    async fn step(&self, round: u64) -> Result<(), Error> {
        let database = &self.database;
        match (self.mistake, self.is_fixed) {
            (DroppedGuard, false) => {
                let _ = self.request("a").acquire().await?;
                database.increment(None).await
            }
            (DroppedGuard | NoFenceUnderGuard, _) | (SecondAcquire, true) => {
                let lock = self.request("a").acquire().await?;
                database.increment(lock.fence()).await
            }
            (NoFenceInSpawnedTask, _) => {
                let lock = self.request("a").acquire().await?;
                let database = database.clone();
                let task = tokio::spawn(async move { database.increment(lock.fence()).await });
                task.await.unwrap()
            }
            (NoFenceUnderRun, _) => {
                let work = |held: Held| database.increment(held.fence());
                self.request("a").run_fallible(work).await
            }
            (NoFenceUnderLockAll, _) => {
                let request = self.locks.lock_all(["a", "b"]).lease(LEASE);
                let request = if self.is_fenced() {
                    request.fenced()
                } else {
                    request
                };
                request
                    .run_fallible(|held| database.increment(held[0].fence()))
                    .await
            }
            (CheckAndThenWrite, _) => {
                let lock = self.request("a").acquire().await?;
                database.increment_if_held(&lock).await
            }
            (OppositeOrders, _) => {
                let is_reversed = !self.is_fixed && round % 2 == 1;
                let names = if is_reversed { ["b", "a"] } else { ["a", "b"] };
                let first = self.request(names[0]).acquire().await?;
                let second = self.request(names[1]).acquire().await?;
                let a = if is_reversed { &second } else { &first };
                database.increment(a.fence()).await
            }
            (SecondAcquire, false) => {
                let lock = self.request("a").acquire().await?;
                if round % 3 == 2 {
                    let _again = self.request("a").acquire().await?;
                }
                database.increment(lock.fence()).await
            }
        }
    }
}

pub(super) fn check(mistake: Mistake, is_fixed: bool, seed: u64) {
    let database = Database::default();
    let test = match (mistake, is_fixed) {
        // Otherwise, the test fails before it has shown whether its faults find the mistake.
        (DroppedGuard, false) => FaultTest::new(LEASE).instant_work(),
        _ => FaultTest::new(LEASE),
    };
    let sim = test.run(seed, |locks| {
        let database = database.clone();
        Service {
            mistake,
            is_fixed,
            locks,
            database,
        }
        .run()
    });
    database.check(sim.now());
}

fn fails_with(message: &str, mistake: Mistake, seed: u64) -> bool {
    let panic = catch_unwind(|| check(mistake, false, seed)).err();
    panic.is_some_and(|it| it.downcast_ref::<String>().is_some_and(|it| it == message))
}

/// If a new tokio makes the armed pauses blind, no seed finds the first six mistakes.
#[test]
fn known_seed_finds_each_mistake_and_passes_after_the_fix() {
    for (mistake, message, _) in MISTAKES {
        assert!(fails_with(message, mistake, KNOWN_SEED), "{mistake:?}");
        check(mistake, true, KNOWN_SEED);
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify services` runs it"]
fn many_of_twenty_seeds_find_each_mistake() {
    for (mistake, message, least) in MISTAKES {
        let seeds = Vec::from_iter((0..20).filter(|seed| fails_with(message, mistake, *seed)));
        println!("{mistake:?}: {seeds:?}");
        assert!(seeds.len() >= least, "{mistake:?}: {seeds:?}");
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify services` runs it"]
fn two_hundred_seeds_pass_after_each_fix() {
    for (mistake, ..) in MISTAKES {
        check_seeds(0..200, |seed| check(mistake, true, seed));
    }
}

/// The job marks its row as running, and skips a row with that mark. So one crash stops it for good.
fn crash_stops_the_job(seed: u64) -> bool {
    let is_running = Arc::new(AtomicBool::new(false));
    let database = Database::default();
    let sim = FaultTest::new(LEASE)
        .instant_work()
        .run::<(), Error, _>(seed, |locks| {
            let is_running = Arc::clone(&is_running);
            let database = database.clone();
            async move {
                loop {
                    if let Ok(lock) = locks.lock("job").lease(LEASE).fenced().acquire().await
                        && !is_running.swap(true, Ordering::Relaxed)
                    {
                        database.increment(lock.fence()).await?;
                        is_running.store(false, Ordering::Relaxed);
                    }
                    sleep(SECOND / 2).await;
                }
            }
        });
    database.0.lock().unwrap().written_at + 2 * LEASE <= sim.now()
}

#[test]
fn half_of_the_seeds_find_short_work_that_cannot_recover_from_a_crash() {
    let seeds = Vec::from_iter((0..20).filter(|seed| crash_stops_the_job(*seed)));
    println!("{seeds:?}");
    assert!(seeds.len() >= 10, "{seeds:?}");
}

/// The simulation guesses from tokio's wake-ups when a timer has fired. If a new tokio wakes at
/// other times, the pauses begin in the long sleep, or as planned.
#[test]
fn pauses_begin_at_the_timers_of_a_service_and_last_at_most_three_leases() {
    let pauses = Arc::new(Mutex::new(Vec::new()));
    let mut planned = 0;
    for seed in 0..10 {
        let sim = FaultTest::new(LEASE).instant_work().run(seed, |locks| {
            let pauses = Arc::clone(&pauses);
            async move {
                ask_once(&locks).await;
                for time in [CALL, CALL, CALL, SECOND / 3].into_iter().cycle() {
                    let began_at = Instant::now();
                    sleep(time).await;
                    let delay = began_at.elapsed() - time;
                    if delay > SECOND / 5 {
                        pauses.lock().unwrap().push((time, delay));
                    }
                }
                Ok::<_, Error>(())
            }
        });
        planned += sim.report().matches("is paused").count();
    }

    let pauses = pauses.lock().unwrap();
    let in_calls = pauses.iter().filter(|(time, _)| *time == CALL).count();
    assert!(2 * in_calls > planned, "{in_calls} of {planned}");
    // A replica learns of the end in its next turn.
    let longest = pauses.iter().map(|(_, delay)| *delay).max().unwrap();
    assert!(longest <= 3 * LEASE + LEASE / 15, "{longest:?}");
}
