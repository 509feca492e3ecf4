//! A test that no fault could hit fails, and says what to change.

use std::future::pending;
use std::time::Duration;

use tenure_client::{Config, Error, LockOptions, Locks};
use tenure_core::{ConfigError, Driver, LeaseConfig, Names, Options, RedisConfig, Step, Wait};
use tenure_sim::{FaultTest, SimHost, check_seeds};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::tokio_faults::{LEASE, SECOND, failure_of};

const CALL: Duration = Duration::from_millis(5);

fn test() -> FaultTest {
    FaultTest::new(LEASE).duration(10 * LEASE)
}

/// Repeats `round`, and returns why three seeds fail.
fn failure<F: Future + Send + 'static>(
    test: &FaultTest,
    round: impl Fn(Locks) -> F + Copy + Send + 'static,
) -> Option<String> {
    let service = move |locks: Locks| async move {
        loop {
            drop(round(locks.clone()).await);
            sleep(SECOND).await;
        }
    };
    failure_of(|| check_seeds(0..3, |seed| drop(test.run::<(), Error, _>(seed, service))))
}

#[track_caller]
fn assert_fails(failure: Option<String>, advice: &str) {
    assert!(
        failure.as_ref().is_some_and(|it| it.contains(advice)),
        "{failure:?}"
    );
}

#[test]
fn clients_get_the_lease_of_the_test_and_need_work_under_one_that_short() {
    let plain = |locks: Locks| locks.lock("a").run(|_| sleep(CALL));
    let config = Config::from_url("redis://a").unwrap();
    assert_eq!(failure(&test(), plain), None);
    assert_eq!(failure(&test().config(config.clone()), plain), None);

    let long = config.defaults_for_locks(LockOptions::new().lease(10 * SECOND));
    assert_fails(
        failure(&test().config(long), plain),
        "lease of 10s. Pass that lease",
    );
    let two = async |locks: Locks| {
        drop(
            locks
                .lock("b")
                .lease(2 * LEASE)
                .fenced()
                .try_acquire()
                .await,
        );
        locks.lock("a").run(|_| sleep(CALL)).await
    };
    assert_eq!(failure(&test(), two), None);
    let only_long_work = async |locks: Locks| {
        drop(locks.lock("short").run(async |_| ()).await);
        locks
            .lock("long")
            .lease(2 * LEASE)
            .run(|_| sleep(CALL))
            .await
    };
    assert_fails(failure(&test(), only_long_work), "lease of 6s");
}

#[test]
fn test_without_a_lock_fails_unless_another_seed_has_one() {
    assert_fails(failure(&test(), async |_| ()), "use the `Locks`");
    assert_fails(
        failure_of(|| drop(test().run(0, async |_| Ok::<_, Error>(())))),
        "use the `Locks`",
    );
    check_seeds(0..2, |seed| {
        test().run(seed, move |locks| async move {
            if seed == 1 {
                let _ = locks.lock("a").run(|_| sleep(CALL)).await;
            }
            Ok::<_, Error>(())
        });
    });
}

#[test]
fn locked_work_must_take_simulated_time() {
    let under_guard = async |locks: Locks| {
        let lock = locks.acquire("a").await?;
        spawn_blocking(|| ()).await.unwrap();
        Ok::<_, Error>(lock.release().await)
    };
    let under_run = |locks: Locks| locks.lock("a").run(|_| spawn_blocking(|| ()));
    let under_once =
        async |locks: Locks| locks.once("a", SECOND, async |_| Ok::<_, Error>(())).await;
    assert_fails(failure(&test(), under_guard), "`sleep`");
    assert_fails(failure(&test(), under_run), "`sleep`");
    assert_fails(failure(&test(), under_once), "`sleep`");
    assert_eq!(failure(&test().instant_work(), under_run), None);

    let with_files = async |locks: Locks| {
        let _lock = locks.acquire("a").await?;
        sleep(CALL).await;
        Ok::<_, Error>(tokio::fs::metadata(".").await)
    };
    assert_eq!(failure(&test(), with_files), None);
    let for_ever = async |locks: Locks| (locks.acquire("a").await, pending::<()>().await);
    assert_eq!(failure(&test(), for_ever), None);
}

#[test]
fn loop_must_spend_time_under_a_lock() {
    let program = |host: SimHost| -> Result<(), ConfigError> {
        tenure_sim::spend(CALL);
        let mut driver = Driver::new(host, RedisConfig::new(Names::new("lock:", "me")?));
        driver.acquire("a", LeaseConfig::new(LEASE), Wait::Forever, Options::NONE)?;
        loop {
            if let Step::Sleep(sleep) = driver.step() {
                driver.host_mut().sleep(sleep);
            }
        }
    };
    assert_fails(failure_of(|| drop(test().run_loop(0, program))), "`spend`");
}

#[test]
fn loop_that_never_blocks_may_hold_its_lock_until_a_timer_of_its_own() {
    let program = |host: SimHost, hold: Duration| -> Result<(), ConfigError> {
        tenure_sim::spend(CALL);
        let mut driver = Driver::new(host, RedisConfig::new(Names::new("lock:", "me")?));
        let (mut lock, mut due) = (None, driver.now());
        loop {
            if driver.now() >= due {
                due = driver.now() + SECOND;
                match lock.take() {
                    Some(lock) => driver.release(lock),
                    None => {
                        lock = Some(driver.acquire(
                            "a",
                            LeaseConfig::new(LEASE),
                            Wait::Now,
                            Options::NONE,
                        )?)
                    }
                }
            }
            match driver.step() {
                Step::Lock(event) if Some(event.id) == lock => due = due.min(driver.now() + hold),
                Step::Sleep(mut sleep) => {
                    sleep.at_most = sleep.at_most.min(due.saturating_since(driver.now()));
                    driver.host_mut().sleep(sleep);
                }
                _ => {}
            }
        }
    };
    let failure = |hold| failure_of(|| drop(test().run_loop(0, |host| program(host, hold))));
    assert_fails(failure(Duration::ZERO), "`spend`");
    assert_eq!(failure(SECOND / 5), None);
}
