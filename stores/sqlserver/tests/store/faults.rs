//! Faults that users of other libraries have reported.

use std::time::{Duration, Instant};

use tenure_support::assert_in_time;
use tenure_support::servers::sqlserver::SqlServer;

use crate::{LONG, connect, eventually, is_taken};

/// No renewal is due during a test.
const LONG_LEASE: Duration = Duration::from_hours(1);

/// <https://github.com/madelson/DistributedLock/issues/5>
#[test]
fn lock_survives_a_server_that_ends_idle_sessions() {
    let server = SqlServer::stand_in(&["--idle-timeout", "2"]);
    let (holder, idle) = (connect(&server.url()), connect(&server.url()));
    let lock = holder.request("idle").lease(LONG_LEASE).acquire().unwrap();
    idle.ready().unwrap();
    assert!(eventually(crate::LONG, || server.connections() == 1));
    assert!(is_taken(&idle, "idle") && lock.is_held());
}

/// <https://github.com/madelson/DistributedLock/issues/133> and <https://github.com/madelson/DistributedLock/issues/83>
#[test]
fn end_of_the_session_is_reported_and_the_next_request_succeeds() {
    let server = SqlServer::start();
    let locks = connect(&server.url());
    for end in [SqlServer::end_sessions, |it: &SqlServer| it.restart()] {
        let lock = locks.request("ended").lease(LONG_LEASE).acquire().unwrap();
        end(&server);
        assert!(lock.held().lost_timeout(LONG).is_some());
        locks.acquire("ended").unwrap().release().unwrap();
        end(&server);
        locks.acquire("ended").unwrap().release().unwrap();
    }
}

/// <https://github.com/madelson/DistributedLock/issues/133>
#[test]
fn silence_is_a_loss_before_the_server_would_end_the_session() {
    let server = SqlServer::start();
    let patient = server.url() + "&reply_timeout=5m";
    let clients = [connect(&server.url()), connect(&patient)];
    let acquire = |at: usize| {
        clients[at]
            .request(format!("silent {at}"))
            .lease(LONG_LEASE)
    };
    let locks = [0, 1].map(|at| acquire(at).acquire().unwrap());
    server.freeze(true);
    let frozen_at = Instant::now();
    for lock in locks {
        assert!(lock.held().lost_timeout(LONG).is_some());
        assert!((10..30).contains(&frozen_at.elapsed().as_secs()));
    }
    server.freeze(false);
    let _lock = acquire(0).wait(LONG).acquire().unwrap();
}

/// <https://github.com/Azure/elastic-db-tools/issues/69>
#[test]
fn dropping_the_client_ends_its_session() {
    let server = SqlServer::start();
    let locks = connect(&server.url());
    let lock = locks
        .request("dropped")
        .lease(LONG_LEASE)
        .acquire()
        .unwrap();
    lock.abandon();
    drop(locks);
    assert!(eventually(crate::LONG, || server.connections() == 0));
    let other = connect(&server.url());
    let _lock = other.request("dropped").wait(LONG).acquire().unwrap();
}

/// <https://github.com/HangfireIO/Hangfire/issues/471>
#[test]
fn lock_that_is_gone_is_lost_and_does_not_disturb_the_others() {
    let server = SqlServer::stand_in(&[]);
    let (locks, other) = (connect(&server.url()), connect(&server.url()));
    let acquire = |name| locks.request(name).lease(10 * LONG).acquire().unwrap();
    let [a, b, c, gone] = ["a", "b", "c", "d"].map(acquire);
    // No renewal is due, so the keep-alive has to notice this.
    server.forget("d");
    assert!(eventually(crate::LONG, || !gone.is_held()));
    server.forget("b");
    a.release().unwrap();
    // The keep-alive may have noticed this loss too.
    let _ = b.release();
    c.release().unwrap();
    assert!(!["a", "b", "c"].iter().any(|name| is_taken(&other, name)));

    // The keep-alive goes on after each lock has had its turn.
    let later = acquire("e");
    server.forget("e");
    assert!(eventually(crate::LONG, || !later.is_held()));
}

/// <https://github.com/lecaillon/Evolve/issues/97>
#[test]
fn each_database_has_its_own_locks() {
    let server = SqlServer::stand_in(&[]);
    let holder = connect(&server.url());
    let _lock = holder.acquire("a").unwrap();
    for (path, database, is_shared) in [("/other?", "other", false), ("?", "tenure", true)] {
        let locks = connect(&server.url().replace("/tenure?", path));
        assert_eq!(is_taken(&locks, "a"), is_shared);
        let info = locks.store_info().unwrap();
        assert_eq!(info.fact("database"), Some(database));
        assert!(info.fact("version").unwrap().contains('.'));
    }
}

/// <https://github.com/HangfireIO/Hangfire/issues/1799>
#[test]
fn frozen_holder_keeps_its_lock_and_force_release_says_how_to_end_it() {
    let server = SqlServer::start();
    let relay = SqlServer::stand_in(&["--relay", "127.0.0.1", &server.port().to_string()]);
    let (holder, other) = (
        connect(&server.url_at(relay.port())),
        connect(&server.url()),
    );
    let lease = Duration::from_secs(1);
    let lock = holder.request("frozen").lease(lease).acquire().unwrap();
    relay.freeze(true);
    assert!(lock.held().lost_timeout(LONG).is_some());
    assert!(other.request("frozen").wait(lease).acquire().is_err());
    let advice = other.force_release("frozen").unwrap_err().to_string();
    assert!(
        advice.contains("sys.dm_tran_locks") && advice.contains("kill ID"),
        "{advice}"
    );
    relay.kill();
    let _lock = other.request("frozen").wait(LONG).acquire().unwrap();
}

#[test]
fn max_silence_sets_when_silence_is_a_loss() {
    let server = SqlServer::start();
    let locks = connect(&(server.url() + "&max_silence=2s"));
    let lock = locks.request("hasty").lease(10 * LONG).acquire().unwrap();
    server.freeze(true);
    let frozen_at = Instant::now();
    assert!(lock.lost_timeout(LONG).is_some());
    assert_in_time!(frozen_at.elapsed() < Duration::from_secs(12));
    server.freeze(false);
}
