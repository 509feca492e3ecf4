//! Ten processes race for one lock, and ten for a thousand.

use std::time::Duration;

use tenure_support::race::{Race, compete};
use tenure_support::servers::sqlserver::SqlServer;

use crate::connect;

#[test]
fn locks_stay_exclusive_while_racing_processes_are_killed() {
    if compete(connect) {
        return;
    }
    let server = SqlServer::start();
    for names in [1, 1_000] {
        let race = Race {
            test: "processes::locks_stay_exclusive_while_racing_processes_are_killed",
            urls: &vec![server.url(); 10],
            names,
            time: Duration::from_secs(3),
        };
        race.run();
    }
}
