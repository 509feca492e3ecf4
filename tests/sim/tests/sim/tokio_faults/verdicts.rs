//! Which panics and errors fail a seed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tenure_client::{Error, Locks};
use tenure_sim::{FaultTest, TokioSim, check_seeds};
use tokio::time::sleep;

use crate::tokio_faults::{
    LEASE, LIMIT, SECOND, ask_once, failure_of, is_child, network, on_both, run_child,
};

async fn detach_a_panic(locks: Locks) -> Result<(), Error> {
    tokio::spawn(
        locks
            .lock("x")
            .lease(LEASE)
            .run(async |_| panic!("a failed assertion")),
    );
    Ok(())
}

async fn fail(locks: Locks) -> Result<(), Error> {
    ask_once(&locks).await;
    Err(Error::NotHeld)
}

fn short_test() -> FaultTest {
    FaultTest::new(LEASE).duration(4 * LEASE).instant_work()
}

/// Returns the failures in paused time and under turmoil.
fn failures<F>(
    test: &FaultTest,
    service: impl Fn(Locks) -> F + Clone + 'static,
) -> [Option<String>; 2]
where
    F: Future<Output = Result<(), Error>> + Send + 'static,
{
    [false, true].map(|is_turmoil| {
        let run = |seed| {
            if is_turmoil {
                let (sim, mut network) = network(seed);
                test.run_on_turmoil(&sim, &mut network, service.clone());
            } else {
                test.run(seed, &service);
            }
        };
        let panic = catch_unwind(AssertUnwindSafe(|| check_seeds([1], run))).err()?;
        Some(*panic.downcast().unwrap())
    })
}

#[test]
fn panic_in_a_detached_task_fails_the_seed_unless_it_is_expected() {
    for failure in failures(&short_test().expect_errors(), detach_a_panic) {
        let failure = failure.unwrap();
        let cause = failure.lines().next().unwrap();
        assert!(
            cause.contains("verdicts.rs") && cause.ends_with("a failed assertion"),
            "{failure}"
        );
    }
    assert_eq!(
        failures(&short_test().expect_panics(), detach_a_panic),
        [None, None]
    );
}

#[test]
fn error_fails_the_seed_unless_it_is_expected() {
    for failure in failures(&short_test().expect_panics(), fail) {
        assert!(
            failure
                .unwrap()
                .starts_with("seed 1 failed: a returns an error")
        );
    }
    assert_eq!(failures(&short_test().expect_errors(), fail), [None, None]);
}

#[test]
fn service_restarts_after_an_expected_error_or_panic() {
    let starts = |test: FaultTest, end: fn() -> Result<(), Error>| {
        let count = Arc::new(AtomicU32::new(0));
        let shared = Arc::clone(&count);
        let service = move |locks| {
            shared.fetch_add(1, Ordering::Relaxed);
            async move {
                ask_once(&locks).await;
                end()
            }
        };
        assert_eq!(failures(&test, service), [None, None]);
        count.load(Ordering::Relaxed)
    };
    let usual = starts(short_test(), || Ok(()));
    assert!(starts(short_test().expect_errors(), || Err(Error::NotHeld)) > usual);
    assert!(starts(short_test().expect_panics(), || panic!("on purpose")) > usual);
}

#[test]
fn panic_is_noticed_after_a_test_has_replaced_the_hook() {
    if !is_child() {
        return drop(run_child("has_replaced_the_hook", ""));
    }
    for _ in 0..2 {
        assert!(
            failures(&short_test(), detach_a_panic)
                .iter()
                .all(Option::is_some)
        );
        std::panic::set_hook(Box::new(|_| {}));
    }
}

#[test]
fn tokio_sim_fails_after_a_detached_panic_or_an_error_unless_it_expects_them() {
    for is_expected in [false, true] {
        let panics = failure_of(|| {
            on_both(async move |sim| {
                if is_expected {
                    sim.expect_panics();
                }
                detach_a_panic(sim.replica("a").locks()).await.unwrap();
                sleep(SECOND).await;
            });
        });
        assert_eq!(
            panics.is_some_and(|it| it.contains("a failed assertion")),
            !is_expected
        );

        let fails = failure_of(|| {
            TokioSim::paused(1, LIMIT, async |sim| {
                if is_expected {
                    sim.expect_errors();
                }
                sim.replica("a").start(async |_| Err::<u32, _>('?'));
                sleep(SECOND).await;
            });
        });
        assert_eq!(
            fails.is_some_and(|it| it.starts_with("a returns an error: ?")),
            !is_expected
        );
    }
}

#[test]
#[allow(unexpected_cfgs)]
fn report_promises_a_repeat_only_if_tokio_is_seeded() {
    let [failure, _] = failures(&short_test(), fail).map(Option::unwrap);
    assert_eq!(failure.contains("To repeat this run"), cfg!(tokio_unstable));
    assert_eq!(
        failure.contains("--cfg tokio_unstable"),
        !cfg!(tokio_unstable)
    );
}
