//! Tests that a caller is told if a lock cannot protect its transaction.

use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, TxOpts};
use tenure_client::TransactionLockOptions;
use tenure_mysql::{named_lock, transaction};
use tenure_support::Attempted;
use tenure_support::servers::mysql::on_shared;
use tokio::runtime::Runtime;

#[test]
fn named_lock_is_refused_only_inside_a_plain_transaction() {
    let options = TransactionLockOptions::new();
    on_shared(|server| {
        Runtime::new().unwrap().block_on(async {
            let mut conn = Conn::from_url(server.url()).await.unwrap();
            conn.query_drop("begin").await.unwrap();
            for last_statement in ["select 1", "select missing"] {
                let _ = conn.query_drop(last_statement).await;
                let error = named_lock::lock_with(&mut conn, "plain", &options)
                    .await
                    .unwrap_err();
                assert!(
                    error.to_string().contains("before the transaction"),
                    "{error}"
                );
            }
            assert!(!named_lock::unlock(&mut conn, "plain").await.unwrap());
            conn.query_drop("rollback").await.unwrap();

            drop(conn.start_transaction(TxOpts::default()).await.unwrap());
            assert!(
                named_lock::lock_with(&mut conn, "plain", &options)
                    .await
                    .succeeded()
            );
            conn.query_drop("select missing").await.unwrap_err();
            assert!(
                named_lock::lock_with(&mut conn, "plain", &options)
                    .await
                    .succeeded()
            );
        });
    });
}

#[cfg(feature = "sqlx")]
#[test]
fn named_lock_of_sqlx_is_refused_only_inside_a_plain_transaction() {
    use named_lock::sqlx::{lock_with, unlock};
    use sqlx::{Connection as _, Executor as _, MySqlPool};

    let options = TransactionLockOptions::new();
    on_shared(|server| {
        Runtime::new().unwrap().block_on(async {
            let pool = MySqlPool::connect(&server.url()).await.unwrap();
            let mut connection = pool.acquire().await.unwrap();
            let mut open = connection.begin().await.unwrap();
            let error = lock_with(&mut *open, "sqlx:plain", &options)
                .await
                .unwrap_err();
            assert!(
                error.to_string().contains("before the transaction"),
                "{error}"
            );
            drop(open);

            connection.execute("begin").await.unwrap();
            let attempt = lock_with(&mut connection, "sqlx:plain", &options).await;
            assert!(format!("{attempt:?}").contains("before the transaction"));
            connection
                .execute("rollback; set autocommit = 0")
                .await
                .unwrap();

            assert!(
                lock_with(&mut connection, "sqlx:plain", &options)
                    .await
                    .succeeded()
            );
            connection.begin().await.unwrap().commit().await.unwrap();
            for was_held in [true, false] {
                assert_eq!(
                    unlock(&mut connection, "sqlx:plain").await.unwrap(),
                    was_held
                );
            }
        });
    });
}

#[test]
fn commit_reports_a_lock_that_a_statement_has_released() {
    const INSERT: &str = "insert into early values (1)";
    on_shared(|server| {
        server.sql(tenure_mysql::CREATE_TABLES);
        server.sql("create table early (id int); create table emptied (id int)");
        let cases = [
            (true, "truncate emptied", true),
            (true, "truncate missing", true),
            (false, "truncate emptied", false),
            (true, "create temporary table own (id int)", false),
            (true, "select missing", false),
        ];
        for (takes_lock, statement, is_reported) in cases {
            for last in [None, Some("select id from early")] {
                server.sql("delete from early");
                let committed = Runtime::new().unwrap().block_on(async {
                    let mut conn = Conn::from_url(server.url()).await?;
                    let mut open = transaction::begin_read_committed(&mut conn).await?;
                    if takes_lock {
                        transaction::lock(&mut open, "early").await?;
                    }
                    open.query_drop(INSERT).await?;
                    let _ = open.query_drop(statement).await;
                    if let Some(select) = last {
                        open.exec_drop(select, ()).await?;
                    }
                    open.commit().await
                });
                let text = format!("{statement}: {committed:?}");
                assert_eq!(committed.is_err(), is_reported, "{text}");
                assert_eq!(text.contains("were committed"), is_reported, "{text}");
                assert_eq!(server.sql("select 'row' from early"), ["row"], "{text}");
            }
        }
    });
}
