//! Errors in the middle of a message. A relay in front of MariaDB decides where they strike.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tenure_blocking::{BlockingLocks, Error, open_with};
use tenure_support::wait::{LONG, eventually};
use tenure_support::{Attempted, assert_in_time, wait_until};

use crate::imitations::relay::{Relay, Route, Rule};
use crate::imitations::{config, connect, start_mariadb};

const LEASE: Duration = Duration::from_mins(10);

/// Set for one message. A slow retry could keep the row locked after the last `kill`.
static SHOULD_DELAY: AtomicBool = AtomicBool::new(false);

/// Slows down a search for the last share, without changing its result.
fn delay_last_share(_: &[String], message: &str) -> Route {
    const PLACE: &str = "if(@shared, ifnull(";
    const SLOW: &str = "if(@shared + benchmark(2000000000, rand()), ifnull(";
    if message.contains(PLACE) && SHOULD_DELAY.swap(false, Ordering::Relaxed) {
        return Route::Primary(message.replace(PLACE, SLOW));
    }
    Route::Primary(message.to_owned())
}

#[test]
fn rule_s20_interrupted_release_of_a_reader_admits_no_writer() {
    let (server, address) = start_mariadb(1);
    let relay = Relay::start(address, address, delay_last_share);
    let direct = server.connect();
    let slow =
        "select id from information_schema.processlist where left(info, 40) like '%benchmark%'";

    for cause in ["kill", "time limit"] {
        let stays = direct
            .request(cause)
            .lease(LEASE)
            .shared()
            .acquire()
            .unwrap();
        if cause == "time limit" {
            server.sql("set global max_statement_time = 1");
        }
        let leaves = connect(&relay)
            .request(cause)
            .lease(LEASE)
            .shared()
            .acquire()
            .unwrap();
        SHOULD_DELAY.store(true, Ordering::Relaxed);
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
        assert!(!SHOULD_DELAY.load(Ordering::Relaxed));
        server.sql("set global max_statement_time = 0");

        let writer = server.connect().try_acquire(cause);
        assert!(writer.holder().is_some(), "after a {cause}");
        stays.renew_now().unwrap();
    }
}

/// Imitates an error that follows the commit. Galera sends 1180 if it loses its cluster then.
fn fail_after_commit<const CODE: u16>(_: &[String], message: &str) -> Route {
    let signal =
        format!("signal sqlstate 'HY000' set mysql_errno = {CODE}, message_text = 'its words'");
    after_commit(message, &signal)
}

fn after_commit(message: &str, statement: &str) -> Route {
    if !message.contains("start transaction") {
        return Route::Primary(message.to_owned());
    }
    Route::Primary(format!("{message};{statement}"))
}

/// A timeout would replace the server's error.
fn connect_with_long_timeouts(relay: &Relay) -> BlockingLocks {
    let config = config(relay).connect_timeout(LONG).reply_timeout(LONG);
    open_with(&config, tenure_mysql::open).unwrap()
}

fn assert_quotes_server_once(error: &Error) {
    let text = error.to_string();
    assert!(text.contains("the server says: its words"), "{text}");
    assert_eq!(text.matches("says").count(), 1, "{text}");
    assert!(!text.contains("reply"), "{text}");
}

#[test]
fn rule_s5_outcome_of_a_forced_release_is_unknown_after_a_late_error() {
    let (server, address) = start_mariadb(1);
    let direct = server.connect();
    let force_release = |locks: &BlockingLocks| {
        direct
            .request("a")
            .lease(LEASE)
            .acquire()
            .unwrap()
            .abandon();
        let error = locks.force_release("a").unwrap_err();
        let is_free = eventually(LONG, || direct.inspect("a") == Ok(None));
        // On a stalled machine, the client can give up before it has sent the command.
        let was_unsent = !is_free && matches!(error, Error::Unavailable(_));
        assert_in_time!(!was_unsent, "{error}");
        assert!(is_free, "{error}");
        assert_matches!(error, Error::OutcomeUnknown(_));
        error
    };

    // With a short lease, the client waits for less than a second.
    let relay = Relay::start(address, address, |_, message| {
        let seconds = if message.contains("set note =") {
            60
        } else {
            0
        };
        after_commit(message, &format!("do sleep({seconds})"))
    });
    let locks = connect(&relay);
    let _short = locks
        .request("b")
        .lease(Duration::from_secs(3))
        .acquire()
        .unwrap();
    force_release(&locks);

    for rule in [fail_after_commit::<1180> as Rule, fail_after_commit::<1969>] {
        let relay = Relay::start(address, address, rule);
        assert_quotes_server_once(&force_release(&connect_with_long_timeouts(&relay)));
    }
}

#[test]
fn rule_s5_wait_continues_after_a_failed_commit_and_names_a_lasting_failure() {
    static HAS_FAILED: AtomicBool = AtomicBool::new(false);
    let (server, address) = start_mariadb(1);
    let acquire = |relay: &Relay| {
        connect_with_long_timeouts(relay)
            .request("a")
            .limit(2)
            .lease(LEASE)
            .wait(LONG)
            .acquire()
    };

    let relay = Relay::start(address, address, |earlier, message| {
        if message.contains("start transaction") && !HAS_FAILED.swap(true, Ordering::Relaxed) {
            return fail_after_commit::<1180>(earlier, message);
        }
        Route::Primary(message.to_owned())
    });
    acquire(&relay).unwrap().release().unwrap();
    assert!(HAS_FAILED.load(Ordering::Relaxed));
    wait_until("no permit is left", || {
        server.sql("select 1 from tenure_holders").is_empty()
    });

    let relay = Relay::start(address, address, fail_after_commit::<1180>);
    assert_quotes_server_once(&acquire(&relay).unwrap_err());
}
