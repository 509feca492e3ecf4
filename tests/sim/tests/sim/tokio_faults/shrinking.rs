//! What `check_and_shrink` reports, and what a service can add to a report.

use std::future::pending;
use std::panic::{AssertUnwindSafe, catch_unwind};

use tenure_client::{Error, Locks};
use tenure_sim::{FaultTest, check_and_shrink, check_seeds};
use tokio::time::sleep;

use crate::tokio_faults::short_work::{Mistake, check};
use crate::tokio_faults::{LEASE, SECOND, ask_once, network};

fn message_of(test: impl FnOnce()) -> String {
    let panic = catch_unwind(AssertUnwindSafe(test)).unwrap_err();
    *panic.downcast().unwrap()
}

fn shrunk(mistake: Mistake) -> String {
    message_of(|| check_and_shrink(0..20, |seed| check(mistake, false, seed)))
}

#[test]
fn report_of_a_missing_fence_begins_with_the_pause_and_shows_the_writes() {
    let report = shrunk(Mistake::NoFenceUnderGuard);
    let lines = Vec::from_iter(report.lines());
    assert!(lines[0].ends_with("failed: an update was lost"), "{report}");
    assert!(lines[1].starts_with("It needs 1 of its "), "{report}");
    assert!(lines[2].contains("is paused until"), "{report}");
    assert!(lines.len() < 45 && report.contains(" writes "), "{report}");
    assert_eq!(report, shrunk(Mistake::NoFenceUnderGuard));
}

#[test]
fn report_of_a_deadlock_says_that_it_needs_no_fault() {
    let report = shrunk(Mistake::SecondAcquire);
    assert!(report.contains("\nIt needs none of its "), "{report}");
    assert!(
        report.contains("waits for `a`") && !report.contains("crashes"),
        "{report}"
    );
}

async fn idle(locks: Locks) -> Result<(), Error> {
    ask_once(&locks).await;
    pending().await
}

#[test]
fn first_failure_is_the_verdict_and_only_the_new_call_repeats_a_seed() {
    let fail = |calls: &mut u32, later: fn()| {
        *calls += 1;
        FaultTest::new(LEASE).duration(5 * LEASE).run(1, idle);
        assert!(*calls > 1, "the first call");
        later();
    };
    for later in [|| (), || panic!("another failure")] {
        let mut calls = 0;
        let report = message_of(|| check_and_shrink([1], |_| fail(&mut calls, later)));
        assert!(
            report.starts_with("seed 1 failed: the first call\nIt did not fail"),
            "{report}"
        );
    }

    let mut calls = 0;
    message_of(|| check_seeds([1], |_| fail(&mut calls, || ())));
    assert_eq!(calls, 1);
}

#[test]
fn service_logs_under_the_name_of_its_replica_and_reads_the_common_time() {
    let service = async |locks: Locks| {
        ask_once(&locks).await;
        sleep(SECOND).await;
        tenure_sim::log(format_args!(
            "wakes in second {}",
            tenure_sim::now().as_secs()
        ));
        tokio::spawn(async { tenure_sim::log("spawns") }).await
    };
    let test = FaultTest::new(LEASE).instant_work().duration(SECOND / 1000);
    let paused = test.run(1, service).report();
    let (sim, mut network) = network(1);
    test.run_on_turmoil(&sim, &mut network, service);

    for (report, spawner) in [(paused, "c spawns"), (sim.report(), "a task spawns")] {
        for line in ["a wakes in second 1", "b wakes in second 1", spawner] {
            assert!(report.contains(line), "{line}: {report}");
        }
    }
}

#[test]
#[should_panic = "this thread runs no `FaultTest`"]
fn time_of_a_simulation_that_is_gone_cannot_be_read() {
    FaultTest::new(LEASE)
        .instant_work()
        .duration(LEASE)
        .run(1, idle);
    tenure_sim::now();
}
