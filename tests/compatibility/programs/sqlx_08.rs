//! Uses transaction locks and `once` through sqlx 0.8, and the SQLite that this version of sqlx
//! selects.
//!
//! Arguments: the URL of PostgreSQL for Tenure and for sqlx, and the same for MariaDB and for
//! MySQL.

use std::time::Duration;

use sqlx::mysql::MySqlDatabaseError;
use sqlx::{Executor, MySqlPool, PgPool, Transaction};
use tenure::TransactionLockOptions;
use tenure::mysql::transaction::any::{ReadCommitted, begin_read_committed};
use tenure::sqlite::{rusqlite, transaction};

type Failure = Box<dyn std::error::Error + Send + Sync>;

const DAY: Duration = Duration::from_hours(24);

struct Postgres(Transaction<'static, sqlx::Postgres>);

impl tenure::postgres::transaction::any::Statements for Postgres {
    type Error = sqlx::Error;

    async fn execute(&mut self, sql: &str) -> sqlx::Result<()> {
        self.0.execute(sql).await.map(drop)
    }

    async fn query(&mut self, sql: &str) -> sqlx::Result<Option<String>> {
        let query = sqlx::query_scalar(sql).persistent(false);
        query.fetch_optional(&mut *self.0).await
    }
}

struct MySql(Transaction<'static, sqlx::MySql>);

impl tenure::mysql::transaction::any::Statements for MySql {
    type Error = sqlx::Error;

    async fn execute(&mut self, sql: &str) -> sqlx::Result<()> {
        self.0.execute(sql).await.map(drop)
    }

    async fn query(&mut self, sql: &str) -> sqlx::Result<Option<Vec<u8>>> {
        let query = sqlx::query_scalar(sql).persistent(false);
        query.fetch_optional(&mut *self.0).await
    }

    fn error_code(error: &sqlx::Error) -> Option<u16> {
        let error = error.as_database_error()?.try_downcast_ref();
        error.map(MySqlDatabaseError::number)
    }
}

async fn begin_postgres(pool: &PgPool) -> sqlx::Result<Postgres> {
    pool.begin().await.map(Postgres)
}

async fn begin_mysql(pool: &MySqlPool) -> sqlx::Result<ReadCommitted<MySql>> {
    let mut connection = pool.acquire().await?;
    begin_read_committed(async move |set_level| {
        connection.execute(set_level).await?;
        Transaction::begin(connection, None).await.map(MySql)
    })
    .await
}

macro_rules! check {
    ($store:ident, $pool:ty, $db:ident, $begin:ident, $unwrap:path) => {
        async fn $store(url: String, url_of_sqlx: String) -> Result<(), Failure> {
            use tenure::$store::transaction::any;

            // The client creates the tables.
            let locks = tenure::connect(&url).await?;
            locks.acquire("lease").await?.release().await?;
            let pool = <$pool>::connect(&url_of_sqlx).await?;
            pool.execute("create table payments (id int)").await?;

            let mut first = $begin(&pool).await?;
            let mut second = $begin(&pool).await?;
            any::lock(&mut first, "a").await?;
            let attempt = any::try_lock(&mut second, "a").await;
            assert!(matches!(attempt, Err(tenure::TransactionLockError::Taken)));
            let short = TransactionLockOptions::new().wait(Duration::from_millis(50));
            let attempt = any::lock_with(&mut second, "a", &short).await;
            assert!(matches!(attempt, Err(tenure::TransactionLockError::Taken)));
            $unwrap(first).0.commit().await?;
            any::try_lock(&mut second, "a").await?;
            $unwrap(second).0.commit().await?;

            // The first receipt is no number, so that work fails after its write.
            let mut receipts = Vec::new();
            for receipt in ["none", "1", "2"] {
                let mut transaction = $db(pool.begin().await?);
                let paid = any::once(&mut transaction, "it's", DAY, async |db| {
                    db.0.execute("insert into payments values (1)").await?;
                    Ok::<u64, Failure>(receipt.parse()?)
                })
                .await;
                receipts.push(paid.ok().map(|paid| paid.value));
                transaction.0.commit().await?;
            }
            assert_eq!(receipts, [None, Some(1), Some(1)]);
            assert_eq!(pool.fetch_all("select id from payments").await?.len(), 1);
            assert!(locks.last_run("it's").await?.is_some());
            Ok(())
        }
    };
}

check!(postgres, PgPool, Postgres, begin_postgres, std::convert::identity);
check!(mysql, MySqlPool, MySql, begin_mysql, ReadCommitted::into_inner);

async fn sqlite() -> Result<(), Failure> {
    assert!(rusqlite::version().starts_with("3.46."));
    let locks = tenure::connect("sqlite:locks.db").await?;
    let rival = tenure::connect("sqlite:locks.db").await?;
    let lock = locks.lock("a").fenced().acquire().await?;
    lock.renew_now().await?;
    assert!(matches!(rival.try_acquire("a").await, Err(tenure::Error::Taken { .. })));
    rival.force_release("a").await?;
    assert_eq!(lock.lost().await.cause, tenure::Cause::Forced);
    for receipt in [1, 2] {
        let paid = locks.once("b", DAY, async |_| Ok::<u64, Failure>(receipt));
        assert_eq!(paid.await?.value, 1);
    }
    let mut first = rusqlite::Connection::open("own.db")?;
    let mut second = rusqlite::Connection::open("own.db")?;
    let holder = first.transaction()?;
    transaction::try_lock(&holder, "a")?;
    let attempt = transaction::try_lock(&second.transaction()?, "a");
    assert!(matches!(attempt, Err(tenure::TransactionLockError::Taken)));
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let url = |index| std::env::args().nth(index).unwrap();
    // Web handlers need futures that can be sent to other threads.
    tokio::spawn(postgres(url(1), url(2))).await??;
    for index in [3, 5] {
        tokio::spawn(mysql(url(index), url(index + 1))).await??;
    }
    sqlite().await
}
