//! Mistakes in a blocking loop around `Driver`.

use std::mem::DropGuard;
use std::panic::AssertUnwindSafe;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tenure_client::Config;
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::driver::{Driver, Host, Step};
use tenure_core::error::ConfigError;
use tenure_core::leases::{EventKind, Options};
use tenure_core::names::Names;
use tenure_core::redis::RedisConfig;
use tenure_sim::{FaultTest, SimHost, TokioSim, check_and_shrink, check_seeds, log, now, spend};

use crate::tokio_faults::{KNOWN_SEED, LEASE, SECOND, failure_of, is_child, run_child};

const CALL: Duration = Duration::from_millis(5);
const FAULTS_END: Duration = LEASE.saturating_mul(30);
const TOO_LONG: Duration = Duration::from_millis(2_500);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mistake {
    Flag,
    SleepsTooLong,
    LongWork,
    Spins,
    KeepsFirstFence,
    NeverAsksAgain,
    KeepsLostLock,
    NoFence,
}

use Mistake::*;

/// Each mistake, and how many of 20 seeds must show it.
const MISTAKES: [(Mistake, usize); 8] = [
    (Flag, 18),
    (SleepsTooLong, 18),
    (LongWork, 18),
    (Spins, 18),
    (KeepsFirstFence, 15),
    (NeverAsksAgain, 15),
    (KeepsLostLock, 15),
    (NoFence, 5),
];

fn driver<H: Host>(host: H) -> Driver<H> {
    Driver::new(
        host,
        RedisConfig::new(Names::new("lock:", "board").unwrap()),
    )
}

/// Keeps `FaultTest` from warning of a loop that needs no lock, or only a long lease.
fn ask_once(host: SimHost) -> Driver<SimHost> {
    let mut driver = driver(host);
    let lock = driver.acquire("job", LeaseConfig::new(LEASE), Wait::Now, Options::NONE);
    loop {
        match driver.step() {
            Step::Lock(_) => break driver.release(lock.unwrap()),
            Step::Sleep(sleep) => driver.host_mut().sleep(sleep),
            _ => {}
        }
    }
    driver
}

fn lead(
    host: SimHost,
    mistake: Option<Mistake>,
    mut work: impl FnMut(Option<u64>) -> bool,
) -> Result<(), ConfigError> {
    let has = |this| mistake == Some(this);
    let mut driver = driver(host);
    let options = Options {
        fence_above: (!has(NoFence)).then_some(0),
        ..Options::NONE
    };
    let lease = LeaseConfig::new(LEASE);
    let mut lock = driver.acquire("counter", lease, Wait::Forever, options)?;
    let mut grant = None;
    let mut first_fence = None;
    loop {
        if let Some(fence) = grant
            && (has(Flag) || driver.is_held(lock))
            && !work(fence)
        {
            grant = None;
            driver.release(lock);
        }
        if has(LongWork) && grant.is_some() {
            spend(TOO_LONG);
        }
        match driver.step() {
            Step::Lock(event) if event.id == lock => match event.kind {
                EventKind::Acquired { fence, .. } if has(KeepsFirstFence) => {
                    grant = Some(*first_fence.get_or_insert(fence));
                }
                EventKind::Acquired { fence, .. } => grant = Some(fence),
                EventKind::Lost { .. } | EventKind::Failed(_) => {
                    grant = None;
                    if !has(KeepsLostLock) {
                        driver.release(lock);
                    }
                    if !has(NeverAsksAgain) {
                        lock = driver.acquire("counter", lease, Wait::Forever, options)?;
                    }
                }
                _ => {}
            },
            Step::Sleep(_) if driver.is_idle() => return Ok(()),
            Step::Sleep(_) if has(Spins) => {}
            Step::Sleep(_) if has(SleepsTooLong) => spend(TOO_LONG),
            Step::Sleep(sleep) => driver.host_mut().sleep(sleep),
            _ => {}
        }
    }
}

#[derive(Default)]
struct Row {
    fence: Option<u64>,
    counter: u64,
    writes: u64,
    leader_since: Duration,
    hand_overs: u32,
    ends: u32,
}

/// Returns whether the leader goes on.
fn add_one(row: &Mutex<Row>, fence: Option<u64>) -> bool {
    let counter = {
        let mut row = row.lock().unwrap();
        assert!(fence >= row.fence, "work begins with an old fence");
        if now() > FAULTS_END + 4 * LEASE {
            row.hand_overs += 1;
            return false;
        }
        if fence > row.fence {
            (row.fence, row.leader_since) = (fence, now());
        }
        row.counter
    };
    spend(CALL);
    let mut row = row.lock().unwrap();
    if fence == row.fence {
        (row.counter, row.writes) = (counter + 1, row.writes + 1);
        log(format!("writes {}", row.counter));
    }
    true
}

fn check(mistake: Option<Mistake>, seed: u64) -> TokioSim {
    let row = Mutex::new(Row::default());
    let program = |host| {
        let end = lead(host, mistake, |fence| add_one(&row, fence));
        row.lock().unwrap().ends += 1;
        end
    };
    let sim = FaultTest::new(LEASE).run_loop(seed, program);
    let row = row.lock().unwrap();
    assert!(row.counter == row.writes, "an update was lost");
    let calm = FAULTS_END + 2 * LEASE;
    assert!(
        row.leader_since < calm,
        "the leader changes without a fault"
    );
    assert!(row.hand_overs == 3, "a replica cannot lead any more");
    assert!(row.ends == 3, "a replica cannot shut down");
    sim
}

fn shows(mistake: Mistake, seed: u64) -> bool {
    failure_of(|| drop(check(Some(mistake), seed))).is_some()
}

#[test]
fn known_seed_finds_each_mistake() {
    for (mistake, _) in MISTAKES {
        assert!(shows(mistake, KNOWN_SEED), "{mistake:?}");
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify services` runs it"]
fn many_of_twenty_seeds_find_each_mistake() {
    for (mistake, least) in MISTAKES {
        let seeds = Vec::from_iter((0..20).filter(|seed| shows(mistake, *seed)));
        println!("{mistake:?}: {seeds:?}");
        assert!(seeds.len() >= least, "{mistake:?}: {seeds:?}");
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify services` runs it"]
fn correct_loop_passes_two_hundred_seeds() {
    check_seeds(0..200, |seed| drop(check(None, seed)));
}

#[test]
fn seed_repeats_in_another_process() {
    let sim = check(None, 7);
    let run = format!("{}\n{}", sim.report(), sim.trace());
    if is_child() {
        return std::io::Write::write_all(&mut std::io::stderr(), run.as_bytes()).unwrap();
    }
    assert!(run_child("event_loops::seed_repeats_in_another_process", "") == run);
}

#[test]
fn missing_fence_shrinks_to_few_faults() {
    let test = || check_and_shrink(0..20, |seed| drop(check(Some(NoFence), seed)));
    let panic = std::panic::catch_unwind(test).unwrap_err();
    let report = panic.downcast_ref::<String>().unwrap();
    let is_small = |count| report.contains(&format!("It needs {count} of its"));
    assert!((1..=4).any(is_small), "{report}");
    assert!(report.contains("is paused until") && report.contains(" writes "));
}

#[test]
fn loop_that_spins_fails_even_if_panics_are_expected() {
    let test = FaultTest::new(LEASE).expect_panics().expect_errors();
    let program = |host| lead(host, Some(Spins), |_| true);
    let failure = failure_of(|| drop(test.run_loop(0, program))).unwrap();
    assert!(failure.starts_with("a spins: "), "{failure}");
}

#[test]
fn loop_that_spins_on_the_time_of_the_simulation_fails() {
    let program = |_| {
        while now() < LEASE {}
        Ok::<_, ConfigError>(())
    };
    let failure = failure_of(|| drop(FaultTest::new(LEASE).run_loop(0, program))).unwrap();
    assert!(failure.starts_with("a spins: "), "{failure}");
}

#[test]
fn destructor_that_waits_for_a_time_ends_at_a_crash() {
    fn wait((): ()) {
        let end = now() + SECOND;
        while now() < end {
            spend(CALL);
        }
    }

    let program = |host| -> Result<(), ConfigError> {
        ask_once(host);
        let _waits = DropGuard::new((), wait);
        loop {
            spend(SECOND);
        }
    };
    assert!(
        FaultTest::new(LEASE)
            .run_loop(0, program)
            .report()
            .contains("crash")
    );
}

#[test]
fn replica_that_blocks_on_the_mutex_of_another_fails() {
    let mutex = Mutex::new(());
    let starts = std::sync::atomic::AtomicU32::new(0);
    let program = |_| {
        // One blocked replica is enough, and each takes real time.
        if starts.fetch_add(1, std::sync::atomic::Ordering::Relaxed) < 2 {
            let _guard = mutex.lock();
            spend(1_000 * SECOND);
        }
        Ok::<_, ConfigError>(())
    };
    let failure = failure_of(|| drop(FaultTest::new(LEASE).run_loop(0, program))).unwrap();
    assert!(failure.starts_with("b has blocked for "), "{failure}");
}

#[test]
fn errors_and_panics_of_a_loop_are_reported_unless_they_are_expected() {
    let fails = |host| {
        ask_once(host);
        Err::<(), _>("no power")
    };
    let panics = |host| -> Result<(), &str> { panic!("{}", fails(host).unwrap_err()) };
    let test = || FaultTest::new(LEASE).instant_work();

    let failure = failure_of(|| drop(test().run_loop(0, fails))).unwrap();
    assert_eq!(failure, "a returns an error: no power");
    let failure = failure_of(|| drop(test().run_loop(0, panics))).unwrap();
    assert!(failure.starts_with("a panics at ") && failure.ends_with(": no power"));

    let catches = |host| {
        std::panic::catch_unwind(AssertUnwindSafe(|| panics(host))).or(Ok::<_, &str>(Ok(())))
    };
    assert_eq!(
        failure_of(|| drop(test().run_loop(0, catches))),
        Some(failure)
    );

    test().expect_errors().run_loop(0, fails);
    test().expect_panics().run_loop(0, panics);
}

#[test]
fn config_is_refused() {
    let test = FaultTest::new(LEASE).config(Config::in_memory());
    let failure = failure_of(|| drop(test.run_loop(0, |_| Ok::<_, &str>(())))).unwrap();
    assert!(failure.contains("`FaultTest::config` has no effect"));
}

/// A real crash runs no destructor, so the release of a simulated one must not reach the server.
#[test]
fn destructor_that_releases_and_waits_ends_at_a_crash() {
    struct Releases(Driver<SimHost>, tenure_core::leases::LeaseId);
    impl Releases {
        fn step(&mut self) {
            if let Step::Sleep(sleep) = self.0.step() {
                self.0.host_mut().sleep(sleep);
            }
        }
    }
    impl Drop for Releases {
        fn drop(&mut self) {
            self.0.release(self.1);
            while !self.0.is_idle() {
                self.step();
            }
        }
    }

    let (starts, grants) = (AtomicU32::new(0), AtomicU32::new(0));
    let program = |host| -> Result<(), ConfigError> {
        starts.fetch_add(1, Ordering::Relaxed);
        let mut driver = ask_once(host);
        let lease = LeaseConfig::new(1_000 * SECOND);
        let lock = driver.acquire("a", lease, Wait::Forever, Options::NONE)?;
        let mut holder = Releases(driver, lock);
        while !holder.0.is_held(lock) {
            holder.step();
        }
        grants.fetch_add(1, Ordering::Relaxed);
        loop {
            holder.step();
        }
    };
    // The lease is so long that only a release could free the lock. The test objects to it at its end.
    let failure = failure_of(|| drop(FaultTest::new(LEASE).run_loop(0, program)));
    assert!(failure.unwrap().contains("too short"));
    assert!(starts.into_inner() > 3 && grants.into_inner() == 1);
}
