//! Locks that belong to a transaction of the caller.

use std::thread;
use std::time::{Duration, Instant};

use rusqlite::{Connection, ErrorCode};
use tenure_client::TransactionLockOptions;
use tenure_sqlite::transaction::{lock, lock_with, try_lock};
use tenure_support::Attempted;

const SHORT: Duration = Duration::from_millis(50);

fn on_each_kind_of_file(test: impl Fn([Connection; 2])) {
    for setting in [
        "journal_mode = wal",
        "journal_mode = delete",
        "auto_vacuum = 1",
        "auto_vacuum = 2",
    ] {
        println!("with {setting}");
        let folder = tempfile::tempdir().unwrap();
        let connections = [(); 2].map(|()| {
            let connection = Connection::open(folder.path().join("app.db")).unwrap();
            connection.busy_timeout(Duration::from_mins(1)).unwrap();
            connection
        });
        // The dropped table leaves free pages.
        let create = format!(
            "pragma {setting}; create table total as select 0 value;
            create table dropped as select zeroblob(99999); drop table dropped"
        );
        connections[0].execute_batch(&create).unwrap();
        test(connections);
    }
}

fn number(connection: &Connection, sql: &str) -> i64 {
    connection.query_row(sql, [], |row| row.get(0)).unwrap()
}

#[test]
fn wait_ends_at_its_limit_and_the_lock_with_its_transaction() {
    on_each_kind_of_file(|[mut ours, mut theirs]| {
        for end in ["commit", "rollback"] {
            let (first, second) = (ours.transaction().unwrap(), theirs.transaction().unwrap());
            lock(&first, "a").unwrap();
            assert!(try_lock(&first, "b").succeeded() && !try_lock(&second, "a").succeeded());
            let (options, begun) = (TransactionLockOptions::new().wait(SHORT), Instant::now());
            assert!(lock_with(&second, "a", &options).acquired().is_none());
            assert!(begun.elapsed() >= SHORT);
            assert_eq!(number(&second, "pragma busy_timeout"), 60_000);
            first.execute_batch(end).unwrap();
            assert!(try_lock(&second, "a").succeeded());
            let ended = lock(&first, "a").unwrap_err();
            assert_eq!(ended.sqlite_error_code(), Some(ErrorCode::ApiMisuse));
        }
    });
}

#[test]
fn next_holder_sees_what_the_last_has_written() {
    on_each_kind_of_file(|mut connections| {
        thread::scope(|scope| {
            for connection in &mut connections {
                scope.spawn(move || {
                    for _ in 0..10 {
                        let transaction = connection.transaction().unwrap();
                        lock(&transaction, "a").unwrap();
                        let total = number(&transaction, "select value from total");
                        transaction
                            .execute("update total set value = ?1", [total + 1])
                            .unwrap();
                        transaction.commit().unwrap();
                    }
                });
            }
        });
        assert_eq!(number(&connections[0], "select value from total"), 20);
    });
}

#[test]
fn transaction_that_has_read_fails_instead_of_blocking_the_holder() {
    on_each_kind_of_file(|[mut ours, mut theirs]| {
        let (first, second) = (ours.transaction().unwrap(), theirs.transaction().unwrap());
        lock(&first, "a").unwrap();
        number(&second, "select value from total");
        let error = lock(&second, "a").unwrap_err();
        assert_eq!(error.sqlite_error_code(), Some(ErrorCode::DatabaseBusy));
    });
}
