//! Services that ask for the signal to stop are restarted as in a deploy.

use std::future::pending;

use tenure_client::{Error, Locks};
use tenure_sim::{FaultTest, check_and_shrink, check_seeds, stop_signal};
use tokio::time::sleep;

use crate::tokio_faults::{LEASE, SECOND, failure_of, network};

/// Holds a lock of its own until it is told to stop.
async fn member(locks: Locks, drains: bool) -> Result<(), Error> {
    let lock = locks.lock("members").shared().acquire().await?;
    stop_signal().await;
    if drains {
        drop(lock);
        locks.close().await;
    } else {
        lock.abandon();
    }
    Ok(())
}

fn test() -> FaultTest {
    FaultTest::new(LEASE).expect_errors()
}

#[test]
fn replica_drains_leaves_and_joins_again() {
    check_seeds(0..3, |seed| {
        let (on_turmoil, mut network) = network(seed);
        test().run_on_turmoil(&on_turmoil, &mut network, |locks| member(locks, true));
        for sim in [on_turmoil, test().run(seed, |locks| member(locks, true))] {
            let report = sim.report();
            assert!(report.contains("has stopped"), "{report}");
            let (_, after) = report.rsplit_once(" has stopped").unwrap();
            assert!(after.contains("starts again"), "{report}");
        }
    });
}

#[test]
fn replica_that_leaves_its_lock_fails_unless_that_is_expected() {
    let run = |test: FaultTest| {
        failure_of(|| {
            check_and_shrink(0..5, |seed| {
                drop(test.run(seed, |locks| member(locks, false)))
            })
        })
    };
    let failure = run(test()).unwrap();
    assert!(
        failure.contains("still has its lock `lock:members`"),
        "{failure}"
    );
    assert_eq!(run(test().expect_abandoned_locks()), None);
}

#[test]
fn minimum_hold_may_stay_and_a_slow_replica_is_killed() {
    let report = |is_slow| {
        let sim = test().run(0, move |locks| async move {
            let name = format!("{:?}", tenure_sim::now());
            let request = locks.lock(name).min_hold(1_000 * SECOND);
            let _ = request.run(|_| sleep(SECOND)).await;
            stop_signal().await;
            if is_slow {
                pending::<()>().await;
            }
            locks.close().await;
            Ok::<_, Error>(())
        });
        sim.report()
    };
    assert!(report(false).contains("has stopped"));
    assert!(report(true).contains("is killed"));
}
