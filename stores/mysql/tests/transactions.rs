//! Locks that belong to a transaction of the caller.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, TxOpts};
use tenure_databases::mysql::{Server, on_both};
use tenure_mysql::transaction;
use tokio::runtime::Runtime;

async fn connect(server: &Server) -> Conn {
    Conn::from_url(server.url()).await.unwrap()
}

fn prepare(server: &Server) {
    server.sql(tenure_mysql::CREATE_TABLES);
    // Creating the tables again changes nothing.
    server.sql(tenure_mysql::CREATE_TABLES);
    let rows = server.sql("select cast(count(*) as char) from tenure_transactions");
    assert_eq!(rows, ["16384"]);
}

#[test]
fn lock_is_released_when_its_transaction_ends() {
    on_both(|server| {
        prepare(server);
        server.sql("create table total (value int)");
        server.sql("insert into total values (0)");
        Runtime::new().unwrap().block_on(async {
            let (mut ours, mut theirs) = (connect(server).await, connect(server).await);
            for commits in [true, false] {
                let mut first = ours.start_transaction(TxOpts::default()).await.unwrap();
                transaction::lock(&mut first, "a").await.unwrap();
                let mut second = theirs.start_transaction(TxOpts::default()).await.unwrap();
                let begun = Instant::now();
                assert!(!transaction::try_lock(&mut second, "a").await.unwrap());
                assert!(begun.elapsed() < Duration::from_secs(20));
                assert!(transaction::try_lock(&mut second, "b").await.unwrap());
                first
                    .query_drop("update total set value = value + 1")
                    .await
                    .unwrap();
                let waiting = transaction::lock(&mut second, "a");
                let end = async {
                    match commits {
                        true => first.commit().await.unwrap(),
                        false => first.rollback().await.unwrap(),
                    }
                };
                let (locked, ()) = tokio::join!(waiting, end);
                locked.unwrap();
                // The second transaction sees the previous holder's write, although it began before the commit.
                let total: Option<i32> =
                    second.query_first("select value from total").await.unwrap();
                assert_eq!(total, Some(1));
                second.rollback().await.unwrap();
            }
        });
    });
}

/// Eight clients lock and unlock a few names. Half of the transactions are rolled back.
#[test]
fn concurrent_transactions_do_not_deadlock() {
    const NAMES: usize = 3;
    on_both(|server| {
        prepare(server);
        let is_held: [AtomicBool; NAMES] = Default::default();
        let granted = AtomicU32::new(0);
        let until = Instant::now() + Duration::from_secs(3);
        let client = async |number: usize| {
            let mut conn = connect(server).await;
            let mut round = number;
            while Instant::now() < until {
                round += 1;
                let name = round % NAMES;
                let mut own = conn.start_transaction(TxOpts::default()).await.unwrap();
                let is_locked = match round % 4 {
                    0 => transaction::try_lock(&mut own, format!("{name}"))
                        .await
                        .unwrap(),
                    _ => {
                        transaction::lock(&mut own, format!("{name}"))
                            .await
                            .unwrap();
                        true
                    }
                };
                if is_locked {
                    granted.fetch_add(1, Ordering::Relaxed);
                    assert!(
                        !is_held[name].swap(true, Ordering::SeqCst),
                        "{name} has two holders"
                    );
                    own.query_drop("select 1").await.unwrap();
                    is_held[name].store(false, Ordering::SeqCst);
                }
                match round % 2 {
                    0 => own.commit().await.unwrap(),
                    _ => own.rollback().await.unwrap(),
                }
            }
        };
        Runtime::new().unwrap().block_on(async {
            tokio::join!(
                client(0),
                client(1),
                client(2),
                client(3),
                client(4),
                client(5),
                client(6),
                client(7)
            );
        });
        println!("{granted:?} locks granted");
        assert!(granted.into_inner() > 8);
    });
}

#[cfg(feature = "sqlx")]
#[test]
fn sqlx_transactions_use_the_same_locks() {
    use sqlx::{Connection as _, MySqlConnection};

    on_both(|server| {
        prepare(server);
        Runtime::new().unwrap().block_on(async {
            let mut ours = MySqlConnection::connect(&server.url()).await.unwrap();
            let mut theirs = MySqlConnection::connect(&server.url()).await.unwrap();
            let mut other = connect(server).await;
            let mut first = ours.begin().await.unwrap();
            let mut second = theirs.begin().await.unwrap();
            let mut third = other.start_transaction(TxOpts::default()).await.unwrap();
            transaction::sqlx::lock(&mut first, "a").await.unwrap();
            assert!(!transaction::sqlx::try_lock(&mut second, "a").await.unwrap());
            assert!(!transaction::try_lock(&mut third, "a").await.unwrap());
            let waiting = transaction::sqlx::lock(&mut second, "a");
            let (locked, ended) = tokio::join!(waiting, first.commit());
            ended.and(locked).unwrap();
            assert!(!transaction::try_lock(&mut third, "a").await.unwrap());
            // A deadlock ends the transaction in the same way, without the knowledge of the driver.
            sqlx::Executor::execute(&mut *second, "rollback")
                .await
                .unwrap();
            assert!(transaction::sqlx::lock(&mut second, "a").await.is_err());
            assert!(transaction::sqlx::try_lock(&mut second, "a").await.is_err());
        });
    });
}

#[test]
fn transaction_that_the_server_has_rolled_back_gets_no_lock() {
    on_both(|server| {
        prepare(server);
        let runtime = Runtime::new().unwrap();
        let mut conn = runtime.block_on(connect(server));
        let test = runtime.spawn(async move {
            let mut ended = conn.start_transaction(TxOpts::default()).await.unwrap();
            ended.query_drop("rollback").await.unwrap();
            assert!(transaction::lock(&mut ended, "a").await.is_err());
            assert!(transaction::try_lock(&mut ended, "a").await.is_err());
        });
        runtime.block_on(test).unwrap();
    });
}

/// Compiles only if the futures can be spawned.
#[cfg(feature = "sqlx")]
fn _sqlx_futures_are_send(mut transaction: sqlx::Transaction<'static, sqlx::MySql>) {
    tokio::spawn(async move {
        transaction::sqlx::lock(&mut transaction, "a").await?;
        transaction::sqlx::try_lock(&mut transaction, "b").await
    });
}
