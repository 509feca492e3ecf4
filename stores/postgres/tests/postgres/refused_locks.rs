//! Tests that a transaction gets no lock that cannot protect it, whichever function asks.

use std::time::Duration;

use tenure_client::{TransactionLockError, TransactionLockOptions};
use tenure_postgres::transaction::{self, any};
use tenure_support::servers::postgres::{Database, Server};
use tenure_support::{Attempted, Failure};
use tokio::runtime::Runtime;
use tokio_postgres::{Client, IsolationLevel, NoTls};

const REPEATABLE_READ: &str = "isolation level repeatable read";

async fn connect(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

fn driver<T, E: Into<Failure>>(result: Result<T, TransactionLockError<E>>) -> Result<(), Failure> {
    match result {
        Ok(_) => Ok(()),
        Err(TransactionLockError::Taken) => panic!("nobody holds the lock"),
        Err(TransactionLockError::Driver(error)) => Err(error.into()),
    }
}

/// Locks with each function, in a transaction with this mode. Returns the result of each.
async fn lock_in_each_way(url: &str, mode: &str) -> Vec<Result<(), Failure>> {
    let set_mode = format!("set transaction {mode}");
    let options = TransactionLockOptions::new();
    let mut results = Vec::new();
    let mut client = connect(url).await;
    for way in 0..5 {
        let mut open = client.transaction().await.unwrap();
        open.batch_execute(&set_mode).await.unwrap();
        results.push(match way {
            0 => transaction::lock(&open, "a").await.map_err(Into::into),
            1 => driver(transaction::try_lock(&open, "a").await),
            2 => driver(transaction::lock_with(&open, "a", &options).await),
            3 => any::lock(&mut open, "a").await.map_err(Into::into),
            _ => driver(any::try_lock(&mut open, "a").await),
        });
        open.rollback().await.unwrap();
    }
    #[cfg(feature = "sqlx")]
    for waits in [true, false] {
        use sqlx::Connection as _;

        let mut connection = sqlx::PgConnection::connect(url).await.unwrap();
        let mut open = connection.begin().await.unwrap();
        any::Statements::execute(&mut open, &set_mode)
            .await
            .unwrap();
        results.push(match waits {
            true => transaction::sqlx::lock(&mut open, "a")
                .await
                .map_err(Into::into),
            false => driver(transaction::sqlx::try_lock(&mut open, "a").await),
        });
        open.rollback().await.unwrap();
    }
    results
}

async fn assert_refused(url: &str, mode: &str, way_out: &str) {
    for (way, result) in lock_in_each_way(url, mode).await.into_iter().enumerate() {
        assert!(format!("{result:?}").contains(way_out), "{way}: {result:?}");
    }
}

async fn assert_granted(url: &str, mode: &str) {
    let results = lock_in_each_way(url, mode).await;
    assert!(results.iter().all(Result::is_ok), "{mode}: {results:?}");
}

#[test]
fn only_repeatable_read_is_refused() {
    let database = Server::shared().database();
    let url = &database.url();
    Runtime::new().unwrap().block_on(async {
        assert_refused(url, REPEATABLE_READ, "Use read committed").await;
        for level in ["read committed", "read uncommitted", "serializable"] {
            assert_granted(url, &format!("isolation level {level}")).await;
        }
    });
}

#[test]
fn report_that_allows_repeatable_read_runs_alone() {
    let database = Server::shared().database();
    let options = TransactionLockOptions::new().wait(Duration::from_millis(20));
    let options = options.allow_repeatable_read();
    Runtime::new().unwrap().block_on(async {
        let mut clients = [
            connect(&database.url()).await,
            connect(&database.url()).await,
        ];
        let mut reports = Vec::new();
        for (client, is_first) in clients.iter_mut().zip([true, false]) {
            let builder = client.build_transaction();
            let builder = builder.isolation_level(IsolationLevel::RepeatableRead);
            let report = builder.start().await.unwrap();
            let attempt = transaction::lock_with(&report, "a", &options).await;
            assert_eq!(attempt.succeeded(), is_first);
            reports.push(report);
        }
    });
}

#[test]
fn standby_grants_no_lock_but_a_read_only_transaction_on_the_primary_does() {
    let primary = Server::start(&[]);
    let database = primary.database();
    let standby = primary.start_standby();
    let on_standby = Database {
        server: &standby,
        name: database.name.clone(),
    }
    .url();
    Runtime::new().unwrap().block_on(async {
        assert_granted(&database.url(), "read only").await;
        assert_refused(&on_standby, "read only", "on the primary").await;

        let mut client = connect(&on_standby).await;
        let open = client.transaction().await.unwrap();
        let options = TransactionLockOptions::new().allow_repeatable_read();
        assert!(driver(transaction::lock_with(&open, "a", &options).await).is_err());
    });
}
