//! Which panics and errors fail a seed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

use tenure_client::{Error, Locks, Request};
use tenure_sim::{FaultTest, TokioSim, check_seeds};
use tokio::time::sleep;

use crate::tokio_faults::{LEASE, LIMIT, SECOND, ask_once, is_child, network, on_both, run_child};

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
    FaultTest::new(LEASE).duration(4 * LEASE)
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
fn tokio_sim_only_warns_of_a_detached_panic() {
    if !is_child() {
        let stderr = run_child("only_warns_of_a_detached_panic", "");
        return assert_eq!(
            stderr.matches("warning: a task panics at").count(),
            1,
            "{stderr}"
        );
    }
    on_both(async |sim| {
        detach_a_panic(sim.replica("a").locks()).await.unwrap();
        sleep(SECOND).await;
    });
}

#[test]
fn tokio_sim_only_warns_of_an_error() {
    if !is_child() {
        let stderr = run_child("only_warns_of_an_error", "");
        return assert!(stderr.contains("warning: a returns an error"), "{stderr}");
    }
    TokioSim::paused(1, LIMIT, async |sim| {
        sim.replica("a").start(fail);
        sleep(SECOND).await;
    });
}

/// Three replicas compete for a lock of this kind, with many seeds.
fn compete(kind: fn(Request) -> Request) {
    let service = move |locks: Locks| async move {
        loop {
            let _ = kind(locks.lock("job")).run(|_| sleep(SECOND)).await;
        }
    };
    check_seeds(0..3, |seed| {
        drop(short_test().run::<(), Error, _>(seed, service))
    });
}

#[test]
fn faults_that_cannot_end_a_lock_get_one_warning() {
    let cases: [(fn(), &str); 5] = [
        (|| compete(|it| it), "lease of 30s"),
        (
            || compete(|it| it.fenced().lease(10 * SECOND)),
            "lease of 10s",
        ),
        (|| compete(|it| it.limit(2)), "lease of 30s"),
        (
            || drop(short_test().run(0, async |_| Ok::<_, Error>(()))),
            "no replica",
        ),
        (|| compete(|it| it.lease(LEASE)), ""),
    ];
    if is_child() {
        // Like a test, each thread warns once.
        return cases
            .iter()
            .for_each(|(run, _)| thread::spawn(*run).join().unwrap());
    }
    let stderr = run_child("faults_that_cannot_end_a_lock_get_one_warning", "");
    let warnings = Vec::from_iter(stderr.lines().filter(|it| it.starts_with("warning: ")));
    assert_eq!(warnings.len(), 4, "{stderr}");
    for (warning, (_, cause)) in warnings.iter().zip(cases) {
        assert!(warning.contains(cause), "{stderr}");
    }
}
