//! What a report shows.

use tenure_client::Error;
use tenure_sim::{ServerMode, TokioSim};
use tokio::time::sleep;

use crate::tokio_faults::{LIMIT, SECOND, is_child, run_child};

#[test]
fn report_shows_fences_outcomes_of_once_and_faults_of_the_server() {
    TokioSim::paused(1, LIMIT, async |sim| {
        let locks = sim.replica("a").locks();
        let lock = locks.lock("job").fenced().acquire().await.unwrap();
        for result in [Err(Error::NotHeld), Ok(()), Ok(())] {
            let _ = locks.once("order", LIMIT, async |_| result).await;
        }
        sim.with_server(|server| server.execute(&["FLUSHALL"]));
        sim.with_server(|server| server.server_mode(ServerMode::Busy));
        sleep(SECOND).await;
        let report = sim.report();
        for part in [
            &format!("a acquires `job` with fence {}", lock.fence().unwrap()),
            "a has not completed `order`",
            "a has run `order`, and stored the result",
            "a finds that `order` has already run",
            "the server has its keys changed",
            "the server enters the mode Busy",
        ] {
            assert!(report.contains(part), "{part}: {report}");
        }
    });
}

#[test]
fn long_report_keeps_the_faults_and_is_complete_with_a_chosen_seed() {
    let report = TokioSim::paused(1, LIMIT, async |sim| {
        let a = sim.replica("a");
        a.log("begins");
        a.cut_off();
        (0..600).for_each(|_| a.log("works"));
        sim.report()
    });
    assert!(report.contains("a is cut off"), "{report}");
    assert_eq!(report.contains("a begins"), is_child(), "{report}");
    if !is_child() {
        run_child("is_complete_with_a_chosen_seed", "1");
    }
}
