//! Ten processes race for one lock, and ten for a thousand locks, on MariaDB and on MySQL.

use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLocks, Config, open_with};
use tenure_support::ServerVersion;
use tenure_support::race::{Race, compete};
use tenure_support::servers::mysql::Server;

#[test]
fn mariadb() {
    if !compete(connect) {
        race_for_one_and_many("mariadb", ServerVersion::MariaDb);
    }
}

#[test]
fn mysql() {
    if !compete(connect) {
        race_for_one_and_many("mysql", ServerVersion::MySql);
    }
}

fn race_for_one_and_many(test: &'static str, kind: ServerVersion) {
    let server = Server::start(kind);
    for mode in ["", "&mode=session"] {
        let urls = vec![server.url() + mode; 10];
        thread::scope(|scope| {
            for names in [1, 1_000] {
                let race = Race {
                    test,
                    urls: &urls,
                    names,
                    time: Duration::from_secs(10),
                };
                scope.spawn(move || race.run());
            }
        });
    }
}

#[test]
fn locks_stay_exclusive_while_connections_are_killed() {
    if compete(connect) {
        return;
    }
    tenure_support::servers::mysql::on_both(|server| {
        // On a slow machine, no connection would live long enough to set up the tables.
        server.connect().ready().unwrap();
        let race = Race {
            test: "locks_stay_exclusive_while_connections_are_killed",
            urls: &vec![server.url(); 8],
            names: 5,
            time: Duration::from_secs(3),
        };
        thread::scope(|scope| {
            let end = Instant::now() + race.time;
            let racing = scope.spawn(|| race.run());
            while !racing.is_finished() {
                server.kill_connections();
                // Each process needs a lock to finish. On a slow machine, it gets one only if
                // connections live longer and longer.
                let overtime = Instant::now().saturating_duration_since(end);
                thread::sleep(Duration::from_millis(100) + overtime / 4);
            }
        });
    });
}

fn connect(url: &str) -> BlockingLocks {
    open_with(&Config::from_url(url).unwrap(), tenure_mysql::open).unwrap()
}
