//! Transaction locks.

use std::assert_matches;
use std::thread;
use std::time::{Duration, Instant};

use oracledb::Connection;
use tenure_client::TransactionLockOptions;
use tenure_oracle::transaction::{lock, lock_with, try_lock};
use tenure_support::Attempted;
use tenure_support::servers::oracle::Oracle;

use crate::{connect, connect_driver, is_free};

#[test]
fn lock_excludes_others_until_the_commit_or_rollback() {
    let (server, name) = (Oracle::start(), "transaction");
    let [first, second] = [(); 2].map(|()| connect_driver(&server));
    let locks = connect(&server.url());
    for end in [Connection::commit, Connection::rollback] {
        lock(&first, name).unwrap();
        assert!(try_lock(&first, name).succeeded());
        assert!(!try_lock(&second, name).succeeded() && !is_free(&locks, name));
        end(&first).unwrap();
        assert!(is_free(&locks, name));
    }
    let _lock = locks.acquire(name).unwrap();
    assert!(!try_lock(&first, name).succeeded());
}

/// <https://markhoxey.wordpress.com/2014/05/06/dbms_lock-revisited/>
#[test]
fn second_lock_commits_nothing_and_keeps_the_first() {
    let (server, names) = (Oracle::start(), ["first of two", "second of two"]);
    let [holder, other] = [(); 2].map(|()| connect_driver(&server));
    lock(&holder, names[0]).unwrap();
    assert!(try_lock(&holder, names[1]).succeeded());
    assert_eq!(
        names.map(|name| try_lock(&other, name).succeeded()),
        [false; 2]
    );
    assert!(!server.is_stand_in() || server.count("commits") == 0);
}

#[test]
fn lock_waits_and_a_deadlock_is_an_error() {
    let server = Oracle::start();
    let names = ["deadlock:a", "deadlock:b"];
    let connections = names.map(|name| {
        let connection = connect_driver(&server);
        lock(&connection, name).unwrap();
        connection
    });
    let results = thread::scope(|scope| {
        let threads = [0, 1].map(|at| {
            let connection = &connections[at];
            scope.spawn(move || {
                let locked = lock(connection, names[1 - at]);
                connection.rollback().unwrap();
                locked
            })
        });
        threads.map(|thread| thread.join().unwrap())
    });
    let errors = Vec::from_iter(results.into_iter().filter_map(Result::err));
    assert_matches!(&errors[..], [error] if error.to_string().contains("ORA-20060"),
        "{errors:?}");
}

#[test]
fn transaction_continues_after_a_timeout() {
    let (server, name) = (Oracle::start(), "timeout");
    let limit = Duration::from_millis(100);
    let [short, long] = [limit, Duration::MAX].map(|it| TransactionLockOptions::new().wait(it));
    let [first, second] = [(); 2].map(|()| connect_driver(&server));
    lock(&first, name).unwrap();
    let begun = Instant::now();
    let attempt = lock_with(&second, name, &short);
    assert!(attempt.acquired().is_none() && begun.elapsed() >= limit);
    assert!(!server.is_stand_in() || server.count("requests") == 2);
    first.commit().unwrap();
    assert!(lock_with(&second, name, &long).acquired().is_some());
    assert!(!try_lock(&first, name).succeeded());
}
