//! Drops a handler at each poll, with all that it has borrowed from a pool of one connection. The
//! pool's next user must then get a connection that is as good as new.

use mysql_async::prelude::Queryable as _;
use tenure_client::TransactionLockOptions;
use tenure_http::IdempotencyKey;
use tenure_support::Failure;
use tenure_support::dropping::{Moment, sweep};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::dropped_calls::is_granted;
use super::*;

const KEEP: Duration = Duration::from_hours(1);

/// The call that a handler makes. Most begin and commit a transaction around it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Call {
    Lock,
    TryLock,
    LockWith,
    /// `lock`, and a rollback.
    Rollback,
    Once,
    FailingOnce,
    CommitOnce,
    /// These four exist only on PostgreSQL.
    LockById,
    TryLockById,
    AnyLock,
    AnyTryLock,
    NamedLockInTransaction,
    NamedLock,
    DeleteExpired,
}

const EVERYWHERE: [Call; 8] = [
    Call::Lock,
    Call::TryLock,
    Call::LockWith,
    Call::Rollback,
    Call::Once,
    Call::FailingOnce,
    Call::CommitOnce,
    Call::DeleteExpired,
];
const ON_POSTGRES: [Call; 4] = [
    Call::LockById,
    Call::TryLockById,
    Call::AnyLock,
    Call::AnyTryLock,
];
const ON_MYSQL: [Call; 2] = [Call::NamedLock, Call::NamedLockInTransaction];

/// A driver's pool with one connection.
trait Pool: Sized {
    const CALLS: &[Call];

    async fn open(url: &str) -> Result<Self, Failure>;

    /// Executes a statement outside a transaction.
    async fn execute(&self, sql: String) -> Result<(), Failure>;

    /// Makes the call, and awaits `work` under its lock. Returns `false` if the lock was taken.
    async fn handle(&self, call: Call, name: &str, work: impl Future) -> Result<bool, Failure>;
}

fn patient() -> TransactionLockOptions {
    TransactionLockOptions::new().wait(LONG)
}

fn insert(table: &str, name: &str) -> String {
    format!("insert into {table} values ('{name}')")
}

/// Makes one of the calls that each module `calls` has, in `open`, and ends that transaction.
/// `run` executes a statement in it. `other` makes the remaining calls.
macro_rules! in_transaction {
    ($calls:path, $open:ident, $run:ident, $call:ident, $name:ident, $work:ident, $other:expr) => {{
        use $calls as calls;

        let mut is_locked = true;
        if let Call::Once | Call::FailingOnce = $call {
            let once = calls::once(&mut $open, $name, KEEP, async |open| {
                $run(open, insert("effects", $name)).await?;
                $work.await;
                ($call == Call::Once).ok_or(Failure::from("declined"))
            });
            if let Err(error) = once.await {
                (error.to_string() == "declined").ok_or(error)?;
            }
        } else {
            match $call {
                Call::Lock | Call::Rollback => calls::lock(&mut $open, $name).await?,
                Call::TryLock => is_locked = is_granted(calls::try_lock(&mut $open, $name).await)?,
                Call::LockWith => drop(calls::lock_with(&mut $open, $name, &patient()).await?),
                _ => is_locked = $other,
            }
            $work.await;
        }
        match $call {
            Call::Rollback => $open.rollback().await?,
            _ => $open.commit().await?,
        }
        Ok(is_locked)
    }};
}

/// Returns the result of `commit_once`, if that is the call. `$insert` writes the effect to `$open`.
macro_rules! return_if_one_call {
    ($calls:path, $pool:expr, $call:ident, $name:ident, $work:ident, |$open:ident| $insert:expr) => {
        if $call == Call::CommitOnce {
            use $calls as calls;

            let key = IdempotencyKey::for_test($name, "");
            let committed = calls::commit_once($pool, &key, async |$open| {
                $insert.await?;
                $work.await;
                Ok::<_, Failure>(())
            });
            return match committed.await {
                Ok(()) => Ok(true),
                Err(error) if let Some(Error::Taken { .. }) = error.downcast_ref() => Ok(false),
                Err(error) => Err(error),
            };
        }
    };
}

/// The pool whose handlers are dropped, and one of another process.
struct Pools<P> {
    ours: P,
    theirs: P,
    database: InDatabase,
}

impl<P: Pool> Pools<P> {
    async fn drop_handler(&self, call: Call, is_contended: bool, moment: &Moment<'_>, name: &str) {
        let has_locked = Notify::new();
        let rival = async {
            // The handler may be dropped before or after the end of this work. Both must pass.
            let work = async {
                has_locked.notify_one();
                sleep(Duration::from_millis(10)).await;
            };
            if is_contended {
                self.theirs.handle(call, name, work).await.unwrap();
            }
            has_locked.notify_one();
        };
        let handler = async {
            has_locked.notified().await;
            moment.run(self.ours.handle(call, name, async {})).await
        };
        let ((), handled) = tokio::join!(rival, handler);
        handled.transpose().unwrap();
    }

    async fn check(&self, call: Call, name: &str) -> Result<(), Failure> {
        self.ours.execute(insert("notes", name)).await?;
        (self.count("notes", name) == 1).ok_or("the write of the next user is not committed")?;

        // The server may need a moment to notice a closed connection, and to release its locks.
        while !self.theirs.handle(call, name, async {}).await? {}
        self.ours
            .handle(call, name, async {})
            .await?
            .ok_or("the lock is taken")?;
        let effects = usize::from(matches!(call, Call::Once | Call::CommitOnce));
        Ok((self.count("effects", name) == effects).ok_or("the work has not run exactly once")?)
    }

    fn count(&self, table: &str, name: &str) -> usize {
        let select = format!("select name from {table} where name = '{name}'");
        self.database.run(&select).unwrap().len()
    }
}

fn sweep_all_calls<P: Pool>(kind: Database) {
    let database = InDatabase::on_own_server(kind).unwrap();
    drop(connect(&database));
    for table in ["notes", "effects"] {
        database
            .run(&format!("create table {table} (name text)"))
            .unwrap();
    }
    let (proxy, url) = start_proxy(&database.url());
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let pools = Pools {
            ours: P::open(&url).await.unwrap(),
            theirs: P::open(&database.url()).await.unwrap(),
            database,
        };
        for &call in EVERYWHERE.iter().chain(P::CALLS) {
            for is_contended in [false, true] {
                sweep(&proxy, (kind, call, is_contended), async |moment, name| {
                    if call == Call::DeleteExpired {
                        let expired =
                            format!("insert into tenure_results values ('{name}', '', 1)");
                        pools.database.run(&expired).unwrap();
                    }
                    pools.drop_handler(call, is_contended, moment, name).await;
                    let checked = timeout(LONG / 2, pools.check(call, name)).await;
                    assert_matches!(checked, Ok(Ok(())), "{name}: {checked:?}");
                })
                .await;
            }
        }
    });
}

/// The driver has no pool. Those of other crates pass its client on as it is.
struct TokioPostgres(tokio::sync::Mutex<tokio_postgres::Client>);

impl Pool for TokioPostgres {
    const CALLS: &[Call] = &ON_POSTGRES;

    async fn open(url: &str) -> Result<Self, Failure> {
        let (client, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await?;
        tokio::spawn(connection);
        Ok(TokioPostgres(client.into()))
    }

    async fn execute(&self, sql: String) -> Result<(), Failure> {
        Ok(self.0.lock().await.batch_execute(&sql).await?)
    }

    async fn handle(&self, call: Call, name: &str, work: impl Future) -> Result<bool, Failure> {
        use tenure_postgres::transaction::{any, delete_expired, lock_by_id, try_lock_by_id};

        async fn run(
            open: &mut tokio_postgres::Transaction<'_>,
            sql: String,
        ) -> Result<(), Failure> {
            Ok(open.batch_execute(&sql).await?)
        }

        let mut client = self.0.lock().await;
        return_if_one_call!(
            tenure_postgres::transaction,
            &mut client,
            call,
            name,
            work,
            |open| open.batch_execute(&insert("effects", name))
        );
        if call == Call::DeleteExpired {
            return Ok(delete_expired(&client).await.map(|_| true)?);
        }
        let id = tenure_postgres::lock_id(name);
        let mut open = client.transaction().await?;
        in_transaction!(
            tenure_postgres::transaction,
            open,
            run,
            call,
            name,
            work,
            match call {
                Call::LockById => lock_by_id(&open, id).await.map(|()| true)?,
                Call::TryLockById => is_granted(try_lock_by_id(&open, id).await)?,
                Call::AnyLock => any::lock(&mut open, name).await.map(|()| true)?,
                _ => is_granted(any::try_lock(&mut open, name).await)?,
            }
        )
    }
}

impl Pool for mysql_async::Pool {
    const CALLS: &[Call] = &ON_MYSQL;

    async fn open(url: &str) -> Result<Self, Failure> {
        Ok(Self::from_url(format!(
            "{url}?prefer_socket=false&pool_min=1&pool_max=1"
        ))?)
    }

    async fn execute(&self, sql: String) -> Result<(), Failure> {
        Ok(self.get_conn().await?.query_drop(sql).await?)
    }

    async fn handle(&self, call: Call, name: &str, work: impl Future) -> Result<bool, Failure> {
        use tenure_mysql::named_lock::{lock_with, unlock};
        use tenure_mysql::transaction::{ReadCommitted, begin_read_committed, delete_expired};

        async fn run(open: &mut ReadCommitted<'_>, sql: String) -> Result<(), Failure> {
            Ok(open.query_drop(sql).await?)
        }

        return_if_one_call!(tenure_mysql::transaction, self, call, name, work, |open| {
            open.query_drop(insert("effects", name))
        });
        let mut conn = self.get_conn().await?;
        if call == Call::DeleteExpired {
            return Ok(delete_expired(&mut conn).await.map(|_| true)?);
        }
        if call == Call::NamedLock {
            lock_with(&mut conn, name, &patient()).await?;
            work.await;
            return Ok(unlock(&mut conn, name).await?);
        }
        let mut open = begin_read_committed(&mut conn).await?;
        in_transaction!(tenure_mysql::transaction, open, run, call, name, work, {
            lock_with(&mut open, name, &patient()).await?;
            unlock(&mut *open, name).await?
        })
    }
}

#[test]
fn with_tokio_postgres() {
    sweep_all_calls::<TokioPostgres>(Database::PostgreSql);
}

#[test]
fn with_mysql_async() {
    sweep_all_calls::<mysql_async::Pool>(Database::MariaDb);
    sweep_all_calls::<mysql_async::Pool>(Database::MySql);
}

#[cfg(feature = "sqlx")]
mod with_sqlx {
    use sqlx::pool::PoolOptions;
    use sqlx::{AssertSqlSafe, Executor, MySqlPool, PgPool, PgTransaction};
    use tenure_mysql::transaction::sqlx as mysql;

    use super::*;

    impl Pool for PgPool {
        const CALLS: &[Call] = &ON_POSTGRES;

        async fn open(url: &str) -> Result<Self, Failure> {
            Ok(PoolOptions::new().max_connections(1).connect(url).await?)
        }

        async fn execute(&self, sql: String) -> Result<(), Failure> {
            Ok(Executor::execute(self, AssertSqlSafe(sql))
                .await
                .map(drop)?)
        }

        async fn handle(&self, call: Call, name: &str, work: impl Future) -> Result<bool, Failure> {
            use tenure_postgres::transaction::any;
            use tenure_postgres::transaction::sqlx::{delete_expired, lock_by_id, try_lock_by_id};

            async fn run(open: &mut PgTransaction<'_>, sql: String) -> Result<(), Failure> {
                Ok(open.execute(AssertSqlSafe(sql)).await.map(drop)?)
            }

            if call == Call::DeleteExpired {
                return Ok(delete_expired(self).await.map(|_| true)?);
            }
            return_if_one_call!(
                tenure_postgres::transaction::sqlx,
                self,
                call,
                name,
                work,
                |open| run(open, insert("effects", name))
            );
            let id = tenure_postgres::lock_id(name);
            let mut open = self.begin().await?;
            in_transaction!(
                tenure_postgres::transaction::sqlx,
                open,
                run,
                call,
                name,
                work,
                match call {
                    Call::LockById => lock_by_id(&mut open, id).await.map(|()| true)?,
                    Call::TryLockById => is_granted(try_lock_by_id(&mut open, id).await)?,
                    Call::AnyLock => any::lock(&mut open, name).await.map(|()| true)?,
                    _ => is_granted(any::try_lock(&mut open, name).await)?,
                }
            )
        }
    }

    impl Pool for MySqlPool {
        const CALLS: &[Call] = &ON_MYSQL;

        async fn open(url: &str) -> Result<Self, Failure> {
            let url = format!("{url}?ssl-mode=disabled");
            Ok(PoolOptions::new().max_connections(1).connect(&url).await?)
        }

        async fn execute(&self, sql: String) -> Result<(), Failure> {
            Ok(Executor::execute(self, AssertSqlSafe(sql))
                .await
                .map(drop)?)
        }

        async fn handle(&self, call: Call, name: &str, work: impl Future) -> Result<bool, Failure> {
            use tenure_mysql::named_lock::sqlx::{lock_with, unlock};

            async fn run(open: &mut mysql::ReadCommitted<'_>, sql: String) -> Result<(), Failure> {
                Ok(open.execute(AssertSqlSafe(sql)).await.map(drop)?)
            }

            if call == Call::DeleteExpired {
                return Ok(mysql::delete_expired(self).await.map(|_| true)?);
            }
            return_if_one_call!(mysql, self, call, name, work, |open| open
                .execute(AssertSqlSafe(insert("effects", name))));
            if call == Call::NamedLock {
                let mut connection = self.acquire().await?;
                lock_with(&mut connection, name, &patient()).await?;
                work.await;
                return Ok(unlock(&mut connection, name).await?);
            }
            if call == Call::NamedLockInTransaction {
                // The reference asks for these steps.
                let mut connection = self.acquire().await?;
                connection.close_on_drop();
                let mut open = mysql::begin_read_committed_on(&mut connection).await?;
                lock_with(&mut open, name, &patient()).await?;
                work.await;
                open.commit().await?;
                return Ok(unlock(&mut connection, name).await?);
            }
            let mut open = mysql::begin_read_committed(self).await?;
            in_transaction!(
                tenure_mysql::transaction::sqlx,
                open,
                run,
                call,
                name,
                work,
                Err(format!("MySQL has no {call:?}"))?
            )
        }
    }

    #[test]
    fn on_postgres() {
        sweep_all_calls::<PgPool>(Database::PostgreSql);
    }

    #[test]
    fn on_mysql() {
        sweep_all_calls::<MySqlPool>(Database::MariaDb);
        sweep_all_calls::<MySqlPool>(Database::MySql);
    }

    /// On a borrowed connection, nothing can end the transaction that a dropped begin of sqlx leaves.
    #[test]
    fn next_begin_keeps_what_was_written_after_a_dropped_begin_on_a_borrowed_connection() {
        for kind in [Database::MariaDb, Database::MySql] {
            let database = InDatabase::on_own_server(kind).unwrap();
            database.run("create table notes (name text)").unwrap();
            let (proxy, url) = start_proxy(&database.url());
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let pool = MySqlPool::open(&url).await.unwrap();
                sweep(
                    &proxy,
                    (kind, "begin_read_committed_on"),
                    async |moment, name| {
                        let mut connection = pool.acquire().await.unwrap();
                        moment
                            .run(mysql::begin_read_committed_on(&mut connection))
                            .await;
                        drop(connection);

                        let name = &name.replace('"', "");
                        Pool::execute(&pool, insert("notes", name)).await.unwrap();
                        let next = mysql::begin_read_committed(&pool).await.unwrap();
                        next.rollback().await.unwrap();
                        assert!(
                            database
                                .run("select name from notes")
                                .unwrap()
                                .contains(name)
                        );
                    },
                )
                .await;
            });
        }
    }
}
