//! Faults that users of other lock libraries have reported.

use std::assert_matches;
use std::env;
use std::process::Command;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLock, BlockingLocks, Error};
use tenure_support::servers::oracle::Oracle;
use tenure_support::{Proxy, Side, assert_in_time};

use crate::{LONG, connect, connect_driver, is_free, request_by_hand};

/// Acquires a lock that is not renewed during a test.
fn hold(locks: &BlockingLocks) -> BlockingLock {
    let request = locks.request("a").lease(Duration::from_hours(1));
    request.wait(LONG).acquire().unwrap()
}

/// <https://github.com/madelson/DistributedLock/issues/5>
#[test]
fn held_lock_survives_a_server_that_ends_idle_sessions() {
    let server = Oracle::start_stand_in();
    server.ask("set idle_seconds=2");
    let lock = hold(&connect(&server.url()));
    let _idle = connect_driver(&server);
    server.wait_for_count("sessions", |count| count == 1);
    assert_eq!(request_by_hand(&connect_driver(&server), "a"), 1);
    lock.release().unwrap();
}

/// <https://github.com/madelson/DistributedLock/issues/133>, <https://github.com/madelson/DistributedLock/issues/83>
#[test]
fn end_of_the_session_is_a_loss_and_the_next_request_succeeds() {
    let server = Oracle::start_stand_in();
    let locks = connect(&server.url());
    for end in [Oracle::end_sessions, |it: &Oracle| it.restart()] {
        let lock = hold(&locks);
        end(&server);
        assert!(lock.lost_timeout(Duration::from_secs(10)).is_some());
        drop(lock);
        hold(&locks).release().unwrap();
        end(&server);
        hold(&locks).release().unwrap();
    }
}

/// <https://github.com/madelson/DistributedLock/issues/133>
#[test]
fn silence_of_the_server_is_a_loss_whatever_the_lease_is() {
    let server = Oracle::start_stand_in();
    let locks = connect(&server.url());
    let lock = hold(&locks);
    server.freeze(true);
    let frozen_at = Instant::now();
    assert!(lock.lost_timeout(Duration::from_secs(25)).is_some());
    assert!(frozen_at.elapsed() > Duration::from_secs(10));
    server.freeze(false);
    hold(&connect(&server.url())).release().unwrap();
}

/// <https://github.com/Azure/elastic-db-tools/issues/69>
#[test]
fn dropping_the_client_ends_its_session() {
    let server = Oracle::start_stand_in();
    let locks = connect(&server.url());
    hold(&locks).abandon();
    drop(locks);
    server.wait_for_count("sessions", |count| count == 0);
    assert!(is_free(&connect(&server.url()), "a"));
}

/// <https://github.com/lecaillon/Evolve/issues/97>
#[test]
fn each_database_has_its_own_locks_and_is_named_in_the_facts() {
    let server = Oracle::start_stand_in();
    let _lock = hold(&connect(&server.url()));
    let other = connect(&server.url().replace("FREEPDB1", "SHOP"));
    assert!(is_free(&other, "a"));
    let info = other.store_info().unwrap();
    assert_eq!(info.fact("database"), Some("SHOP"));
    assert_eq!(info.fact("encryption"), Some("none"));
    assert_eq!(info.fact("version").unwrap().split('.').count(), 5);
}

/// <https://github.com/HangfireIO/Hangfire/issues/1799>
#[test]
fn forced_release_explains_how_to_end_a_sleeping_holder() {
    let server = Oracle::start();
    let (sleeper, locks) = (connect_driver(&server), connect(&server.url()));
    assert_eq!(request_by_hand(&sleeper, "sleeping"), 0);
    let error = locks.force_release("sleeping").unwrap_err().to_string();
    assert!(error.contains("alter system kill session"), "{error}");
    assert!(error.contains("dbms_lock_allocated"), "{error}");
    assert!(!is_free(&locks, "sleeping"));
}

/// <https://github.com/tanelpoder/tpt-oracle/issues/38>
#[test]
fn missing_privilege_is_named() {
    let server = Oracle::start_stand_in();
    server.ask("set revoked=yes");
    let error = connect(&server.url()).try_acquire("a").unwrap_err();
    assert_matches!(error, Error::Denied(_));
    assert!(error.to_string().contains("grant execute on sys.dbms_lock"));
}

#[test]
fn max_silence_sets_when_silence_is_a_loss() {
    let server = Oracle::start_stand_in();
    let locks = connect(&(server.url() + "?max_silence=2s"));
    let lock = locks.request("hasty").lease(10 * LONG).acquire().unwrap();
    server.freeze(true);
    let frozen_at = Instant::now();
    assert!(lock.lost_timeout(LONG).is_some());
    assert_in_time!(frozen_at.elapsed() < Duration::from_secs(12));
    server.freeze(false);
}

#[test]
fn pause_of_the_process_during_a_call_costs_no_lock() {
    const URL: &str = "TENURE_TEST_URL";
    if let Ok(url) = env::var(URL) {
        let lock = hold(&connect(&url));
        let pauses = "for n in 1 2 3 4 5; do kill -STOP $PPID; sleep 0.02; kill -CONT $PPID; sleep 0.05; done";
        let mut pauses = Command::new("sh").args(["-c", pauses]).spawn().unwrap();
        while pauses.try_wait().unwrap().is_none() {
            lock.renew_now().unwrap();
        }
        assert!(pauses.wait().unwrap().success());
        lock.release().unwrap();
        return;
    }
    let server = Oracle::start_stand_in();
    let proxy = Proxy::start(server.address()).unwrap();
    proxy.delay(Side::ToClient, Duration::from_millis(40));
    let url = server.url_at(proxy.addr().port()) + "?connect_timeout=1m&reply_timeout=1m";
    let mut child = Command::new(env::current_exe().unwrap());
    child.args([
        "faults::pause_of_the_process_during_a_call_costs_no_lock",
        "--exact",
    ]);
    let output = child.env(URL, url).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains(" 1 passed"), "{printed}");
}
