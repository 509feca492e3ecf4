//! Drops each call on the application's connection at each `await`, and then uses that connection
//! again. A driver can be one reply behind by then, and that reply must not pass for a grant.
//!
//! There is no pool, because a pool discards such a connection only if the late reply comes first.

use tenure_client::{TransactionLockError, TransactionLockOptions};
use tenure_support::Failure;
use tenure_support::dropping::Moment;

use super::*;

const KEEP: Duration = Duration::from_hours(1);
const RECEIPT: u32 = 7;
const READ: &str = "select 1";
const WRITE: &str = "insert into effects values (1)";

/// What the first user of the connection gives up on.
#[derive(Clone, Copy, Debug)]
enum Dropped {
    Lock,
    TryLock,
    /// This call waits on the server.
    LockWith,
    Once,
    FailingOnce,
    /// The work of `once` drops its own statement, and fails.
    Work,
    Statement(&'static str),
    /// A call outside a transaction: `named_lock` on MySQL, and the health check of sqlx.
    Outside,
}

/// What the next user asks for. Another session holds `held`, and `paid` has a record.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Question {
    Lock,
    TryLock,
    LockWith,
    Once,
    /// PostgreSQL has no such locks, and gets `Once` again.
    NamedLock,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    dropped: Dropped,
    /// How many `await`s pass before that.
    awaits: u32,
    rolls_back: bool,
    /// Whether the next user reads before its question, so that the old reply has a row.
    reads_first: bool,
    question: Question,
}

/// Drops the future if it has to wait once more than `awaits`, and returns whether it did.
async fn drop_after(awaits: u32, proxy: &Proxy, future: impl Future) -> bool {
    let moment = Moment::before_reply(proxy, awaits.saturating_add(1));
    moment.run(future).await.is_none()
}

fn no_wait() -> TransactionLockOptions {
    TransactionLockOptions::new().wait(Duration::ZERO)
}

pub(super) fn is_granted<T, E: Into<Failure>>(
    attempt: Result<T, TransactionLockError<E>>,
) -> Result<bool, Failure> {
    match attempt {
        Ok(_) => Ok(true),
        Err(TransactionLockError::Taken) => Ok(false),
        Err(TransactionLockError::Driver(error)) => Err(error.into()),
    }
}

/// Defines the test of a driver. Its module has `calls`, and the functions that differ.
macro_rules! test_of_driver {
    ($kinds:expr $(, $named_lock:ident)?) => {
        /// Returns whether a future was dropped.
        async fn first_user(connection: &mut Connection, proxy: &Proxy, case: Case) -> bool {
            let name = &format!("{:?}", case.dropped);
            if let Dropped::Outside = case.dropped {
                return drop_after(case.awaits, proxy, outside(connection, name)).await;
            }

            let mut open = begin(connection).await.unwrap();
            let brief = no_wait().wait(Duration::from_millis(20));
            let mut has_work_dropped = false;
            let work = async |open: &mut Transaction<'_>| {
                match case.dropped {
                    Dropped::Once => return run(open, WRITE).await,
                    Dropped::Work => {
                        has_work_dropped = drop_after(case.awaits, proxy, run(open, WRITE)).await;
                    }
                    _ => {}
                }
                Err("declined".into())
            };
            let call = async {
                match case.dropped {
                    Dropped::Lock => drop(calls::lock(&mut open, name).await),
                    Dropped::TryLock => drop(calls::try_lock(&mut open, name).await),
                    Dropped::LockWith => drop(calls::lock_with(&mut open, "held", &brief).await),
                    Dropped::Statement(sql) => drop(run(&mut open, sql).await),
                    _ => drop(calls::once(&mut open, name, KEEP, work).await),
                }
            };
            let awaits = match case.dropped {
                Dropped::Work => u32::MAX,
                _ => case.awaits,
            };
            let has_dropped = drop_after(awaits, proxy, call).await;
            if case.rolls_back {
                let _ = open.rollback().await;
            }
            has_dropped || has_work_dropped
        }

        /// Returns whether the answer is true.
        async fn next_user(connection: &mut Connection, case: Case) -> Result<bool, Failure> {
            // sqlx can fail one request, and keep the connection.
            if let Ok(open) = begin(connection).await {
                let _ = open.rollback().await;
            }
            $(if case.question == Question::NamedLock {
                return Ok(!$named_lock(connection, "held").await?);
            })?
            let mut open = begin(connection).await?;
            if case.reads_first {
                run(&mut open, READ).await?;
            }
            Ok(match case.question {
                // This must end with the timeout of the session.
                Question::Lock => calls::lock(&mut open, "held").await.is_err(),
                Question::TryLock => !is_granted(calls::try_lock(&mut open, "held").await)?,
                Question::LockWith => {
                    let attempt = calls::lock_with(&mut open, "held", &no_wait()).await;
                    !is_granted(attempt)?
                }
                _ => {
                    let mut has_run = false;
                    let work = async |_: &mut Transaction<'_>| {
                        has_run = true;
                        Ok::<_, Failure>(0)
                    };
                    let once = calls::once(&mut open, "paid", KEEP, work).await;
                    !has_run && once?.value == RECEIPT
                }
            })
        }

        #[test]
        fn next_user_of_a_connection_gets_the_true_answer_or_an_error() {
            for kind in $kinds {
                let database = InDatabase::on_own_server(kind).unwrap();
                database.run("create table effects (id int)").unwrap();
                let url = &database.url();
                runtime().block_on(async {
                    let mut holder = connect(url, false).await;
                    let mut open = begin(&mut holder).await.unwrap();
                    let pay = async |_: &mut Transaction<'_>| Ok::<_, Failure>(RECEIPT);
                    calls::once(&mut open, "paid", KEEP, pay).await.unwrap();
                    open.commit().await.unwrap();
                    $(assert!($named_lock(&mut holder, "held").await.unwrap());)?
                    let mut open = begin(&mut holder).await.unwrap();
                    calls::lock(&mut open, "held").await.unwrap();

                    try_all_cases(kind, async |case| {
                        let (proxy, url) = start_proxy(url);
                        let mut connection = connect(&url, case.question == Question::Lock).await;
                        let has_dropped = first_user(&mut connection, &proxy, case).await;
                        (has_dropped, next_user(&mut connection, case).await)
                    });
                });
            }
        }
    };
}

fn runtime() -> tokio::runtime::Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// `run` returns whether it has dropped a future, and the next user's answer.
fn try_all_cases(kind: Database, run: impl AsyncFn(Case) -> (bool, Result<bool, Failure>) + Sync) {
    use Dropped::*;

    let try_each_await = |mut case: Case| loop {
        let (has_dropped, answer) = runtime().block_on(run(case));
        let what = format!("{kind:?}, {case:?}: {answer:?}");
        assert!(!matches!(answer, Ok(false)), "a false answer on {what}");
        if !has_dropped {
            return assert!(answer.is_ok() && case.awaits > 0, "no answer on {what}");
        }
        case.awaits += 1;
    };
    let try_each_order = |dropped, question| {
        for (rolls_back, reads_first) in [(true, false), (true, true), (false, false)] {
            let case = Case {
                dropped,
                awaits: 0,
                rolls_back,
                reads_first,
                question,
            };
            try_each_await(case);
        }
    };

    let calls = [Lock, TryLock, LockWith, Once, FailingOnce, Work, Outside];
    let calls = calls.into_iter().chain([READ, WRITE].map(Statement));
    // `lock` waits for a second, so the calls run side by side.
    thread::scope(|scope| {
        for dropped in calls {
            let try_each_order = &try_each_order;
            scope.spawn(move || {
                use Question::*;
                for question in [Lock, TryLock, LockWith, Once, NamedLock] {
                    try_each_order(dropped, question);
                }
            });
        }
    });
}

const MYSQL: [Database; 2] = [Database::MariaDb, Database::MySql];
const MYSQL_TIMEOUT: &str = "set innodb_lock_wait_timeout = 1";
const POSTGRES_TIMEOUT: &str = "set lock_timeout = '1s'";

mod with_mysql_async {
    use mysql_async::Conn as Connection;
    use mysql_async::prelude::Queryable as _;
    use tenure_mysql::transaction::{self as calls, ReadCommitted as Transaction};

    use super::*;

    async fn connect(url: &str, is_impatient: bool) -> Connection {
        let url = format!("{url}?prefer_socket=false");
        let mut connection = Connection::from_url(url).await.unwrap();
        if is_impatient {
            connection.query_drop(MYSQL_TIMEOUT).await.unwrap();
        }
        connection
    }

    async fn begin(connection: &mut Connection) -> Result<Transaction<'_>, Failure> {
        Ok(calls::begin_read_committed(connection).await?)
    }

    async fn run(open: &mut Transaction<'_>, sql: &'static str) -> Result<(), Failure> {
        Ok(open.query_drop(sql).await?)
    }

    async fn named_lock(connection: &mut Connection, name: &str) -> Result<bool, Failure> {
        let attempt = tenure_mysql::named_lock::lock_with(connection, name, &no_wait()).await;
        is_granted(attempt)
    }

    async fn outside(connection: &mut Connection, name: &str) {
        let _ = named_lock(connection, name).await;
        let _ = tenure_mysql::named_lock::unlock(connection, name).await;
    }

    test_of_driver!(MYSQL, named_lock);
}

mod with_tokio_postgres {
    use tenure_postgres::transaction as calls;
    use tokio_postgres::{Client as Connection, NoTls, Transaction};

    use super::*;

    async fn connect(url: &str, is_impatient: bool) -> Connection {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
        tokio::spawn(connection);
        if is_impatient {
            client.batch_execute(POSTGRES_TIMEOUT).await.unwrap();
        }
        client
    }

    async fn begin(connection: &mut Connection) -> Result<Transaction<'_>, Failure> {
        Ok(connection.transaction().await?)
    }

    async fn run(open: &mut Transaction<'_>, sql: &'static str) -> Result<(), Failure> {
        Ok(open.batch_execute(sql).await?)
    }

    async fn outside(connection: &mut Connection, _: &str) {
        let _ = connection.batch_execute(READ).await;
    }

    test_of_driver!([Database::PostgreSql]);
}

#[cfg(feature = "sqlx")]
mod with_sqlx_on_mysql {
    use sqlx::{Connection as _, Executor as _, MySqlConnection as Connection};
    use tenure_mysql::transaction::sqlx as calls;

    use super::*;

    type Transaction<'a> = calls::ReadCommitted<'a>;

    async fn connect(url: &str, is_impatient: bool) -> Connection {
        let url = format!("{url}?ssl-mode=disabled");
        let mut connection = Connection::connect(&url).await.unwrap();
        if is_impatient {
            connection.execute(MYSQL_TIMEOUT).await.unwrap();
        }
        connection
    }

    async fn begin(connection: &mut Connection) -> Result<Transaction<'_>, Failure> {
        Ok(calls::begin_read_committed_on(connection).await?)
    }

    async fn run(open: &mut Transaction<'_>, sql: &'static str) -> Result<(), Failure> {
        Ok(open.execute(sql).await.map(drop)?)
    }

    async fn named_lock(connection: &mut Connection, name: &str) -> Result<bool, Failure> {
        let options = no_wait();
        let attempt = tenure_mysql::named_lock::sqlx::lock_with(connection, name, &options).await;
        is_granted(attempt)
    }

    async fn outside(connection: &mut Connection, name: &str) {
        let _ = connection.ping().await;
        let _ = named_lock(connection, name).await;
    }

    test_of_driver!(MYSQL, named_lock);
}

#[cfg(feature = "sqlx")]
mod with_sqlx_on_postgres {
    use sqlx::{Connection as _, Executor as _, PgConnection as Connection};
    use tenure_postgres::transaction::sqlx as calls;

    use super::*;

    type Transaction<'a> = sqlx::Transaction<'a, sqlx::Postgres>;

    async fn connect(url: &str, is_impatient: bool) -> Connection {
        let mut connection = Connection::connect(url).await.unwrap();
        if is_impatient {
            connection.execute(POSTGRES_TIMEOUT).await.unwrap();
        }
        connection
    }

    async fn begin(connection: &mut Connection) -> Result<Transaction<'_>, Failure> {
        Ok(connection.begin().await?)
    }

    async fn run(open: &mut Transaction<'_>, sql: &'static str) -> Result<(), Failure> {
        Ok(open.execute(sql).await.map(drop)?)
    }

    async fn outside(connection: &mut Connection, _: &str) {
        let _ = connection.ping().await;
    }

    test_of_driver!([Database::PostgreSql]);
}
