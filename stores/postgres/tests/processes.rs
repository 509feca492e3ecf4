//! Ten processes race for one lock, and ten for a thousand, on one server.

use std::thread;
use std::time::Duration;

use tenure_blocking::{Config, open_with};
use tenure_support::race::{Race, compete};
use tenure_support::servers::postgres::Server;

#[test]
fn rule_s14_locks_stay_exclusive_while_racing_processes_are_killed() {
    // The race repeats a request that could not connect in time. With 20 processes, that happens on
    // a busy machine.
    if compete(|url| open_with(&Config::from_url(url).unwrap(), tenure_postgres::open).unwrap()) {
        return;
    }
    let database = Server::shared().database();
    for mode in ["", "?mode=session"] {
        let urls = vec![database.url() + mode; 10];
        thread::scope(|scope| {
            for names in [1, 1_000] {
                let race = Race {
                    test: "rule_s14_locks_stay_exclusive_while_racing_processes_are_killed",
                    urls: &urls,
                    names,
                    time: Duration::from_secs(10),
                };
                scope.spawn(move || race.run());
            }
        });
    }
}
