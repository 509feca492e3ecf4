//! Tests with replies that take 3 s. A login then takes longer than its timeout, so a client that
//! gives up its connection loses its locks.

use std::thread;
use std::time::Duration;

use tenure_blocking::{BlockingLock, BlockingLocks, Config, open_with};
use tenure_support::servers::mysql::Server;
use tenure_support::{Proxy, ServerVersion, Side, assert_in_time, free_address};

/// Runs `test` with slow replies, and checks that the client keeps its connection.
fn with_slow_replies(test: impl FnOnce(&Server, &BlockingLocks, BlockingLock)) {
    let address = free_address();
    let options = vec![
        format!("--bind-address={}", address.ip()),
        format!("--port={}", address.port()),
    ];
    let server = Server::start_with(ServerVersion::MariaDb, options);
    server.sql(tenure_mysql::CREATE_TABLES);
    let proxy = Proxy::start(address).unwrap();
    let url = format!(
        "mysql://root@{}/tenure?tls=off&reply_timeout=5900ms",
        proxy.addr()
    );
    let config = Config::from_url(&url)
        .unwrap()
        .polling_only()
        .no_table_creation();
    let locks = open_with(&config, tenure_mysql::open).unwrap();
    let held = locks
        .request("held")
        .lease(Duration::from_mins(5))
        .acquire()
        .unwrap();
    let connections = proxy.counts().connections;
    proxy.delay(Side::ToClient, Duration::from_secs(3));
    test(&server, &locks, held);
    assert_in_time!(proxy.counts().connections == connections);
    proxy.delay(Side::ToClient, Duration::ZERO);
}

#[test]
fn short_wait_of_another_request_does_not_cost_the_connection() {
    with_slow_replies(|_, locks, held| {
        let _ = locks
            .request("other")
            .wait(Duration::from_millis(1_200))
            .acquire();
        held.renew_now().unwrap();
    });
}

#[test]
fn test_of_an_idle_connection_leaves_time_for_the_command() {
    with_slow_replies(|_, locks, held| {
        // Only time makes a connection idle.
        thread::sleep(Duration::from_millis(1_100));
        assert!(locks.force_release("held").unwrap().is_some());
        held.abandon();
    });
}

#[test]
fn failed_transaction_does_not_cost_the_connection() {
    with_slow_replies(|server, locks, held| {
        server.sql("drop table tenure_results");
        // The last round trip decides how long the server waits for a rollback.
        held.renew_now().unwrap();
        // The statement fails, which means that there is no result.
        assert!(!locks.forget("other").unwrap());
        held.abandon();
    });
}
