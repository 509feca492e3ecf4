//! Errors in the middle of a message. A relay in front of MariaDB decides where they strike.

use std::thread;
use std::time::Duration;

use tenure_blocking::Attempt;
use tenure_support::wait_until;

use crate::imitations::relay::{Relay, Route};
use crate::imitations::{connect, start_mariadb};

const LEASE: Duration = Duration::from_secs(600);

/// Slows down the first search of a connection for the last share, without changing its result.
fn delay_last_share(earlier: &[String], message: &str) -> Route {
    const PLACE: &str = "if(@shared, ifnull(";
    const SLOW: &str = "if(@shared + benchmark(2000000000, rand()), ifnull(";
    if earlier.iter().any(|earlier| earlier.contains(PLACE)) {
        return Route::Primary(message.to_owned());
    }
    Route::Primary(message.replace(PLACE, SLOW))
}

#[test]
fn rule_s20_interrupted_release_of_a_reader_admits_no_writer() {
    let (server, address) = start_mariadb(1);
    let relay = Relay::start(address, address, delay_last_share);
    let direct = server.connect();
    let slow =
        "select id from information_schema.processlist where left(info, 40) like '%benchmark%'";

    for cause in ["kill", "time limit"] {
        let stays = direct.lock(cause).lease(LEASE).shared().acquire().unwrap();
        if cause == "time limit" {
            server.sql("set global max_statement_time = 1");
        }
        let leaves = connect(&relay)
            .lock(cause)
            .lease(LEASE)
            .shared()
            .acquire()
            .unwrap();
        thread::scope(|scope| {
            let release = scope.spawn(|| leaves.release());
            if cause == "kill" {
                wait_until("the release is slow", || !server.sql(slow).is_empty());
                wait_until("the release has ended", || {
                    for id in server.sql(slow) {
                        server.session().try_sql(&format!("kill query {id}"));
                    }
                    release.is_finished()
                });
            }
        });

        let writer = server.connect().try_acquire(cause).unwrap();
        assert!(matches!(writer, Attempt::Held(_)), "after a {cause}");
        stays.renew_now().unwrap();
    }
}
