//! Locks that belong to a transaction of the caller.

use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, IsolationLevel, Transaction, TxOpts};
use tenure_client::TransactionLockOptions;
use tenure_client::once::{Keep, Origin, Period};
use tenure_mysql::{named_lock, transaction};
use tenure_support::servers::mysql::{Server, on_both, on_shared};
use tenure_support::wait_until;
use tenure_support::{Attempted, assert_in_time};
use tokio::runtime::Runtime;
use tokio::sync::Notify;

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
    on_shared(|server| {
        prepare(server);
        server.sql("create table total (value int)");
        server.sql("insert into total values (0)");
        Runtime::new().unwrap().block_on(async {
            let (mut ours, mut theirs) = (connect(server).await, connect(server).await);
            for commits in [true, false] {
                let mut first = transaction::begin_read_committed(&mut ours).await.unwrap();
                transaction::lock(&mut first, "a").await.unwrap();
                let mut second = transaction::begin_read_committed(&mut theirs)
                    .await
                    .unwrap();
                let begun = Instant::now();
                assert!(!transaction::try_lock(&mut second, "a").await.succeeded());
                assert_in_time!(begun.elapsed() < Duration::from_secs(20));
                assert!(transaction::try_lock(&mut second, "b").await.succeeded());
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
                // The second transaction sees the previous holder's write, although it began before
                // the commit.
                let total: Option<i32> =
                    second.query_first("select value from total").await.unwrap();
                assert_eq!(total, Some(1));
                second.rollback().await.unwrap();
            }
        });
    });
}

/// Four tasks read another table first. Two more lock first, in `repeatable read`, with the
/// statement of 0.1.11.
#[test]
fn increments_after_an_earlier_read_are_all_kept() {
    const READ: &str = "select value from total";
    on_shared(|server| {
        prepare(server);
        server.sql("create table total (value int); insert into total values (0)");
        server.sql("create table settings (step int); insert into settings values (1)");
        let increment = async |open: &mut Transaction<'_>, step: u32| {
            let total: u32 = open.query_first(READ).await.unwrap().unwrap();
            let write = format!("update total set value = {}", total + step);
            open.query_drop(write).await.unwrap();
        };
        let new = async || {
            let mut conn = connect(server).await;
            for _ in 0..100 {
                let mut open = transaction::begin_read_committed(&mut conn).await.unwrap();
                let step = open.query_first("select step from settings").await.unwrap();
                transaction::lock(&mut open, "total").await.unwrap();
                increment(&mut open, step.unwrap()).await;
                open.commit().await.unwrap();
            }
        };
        let old = async || {
            let mut conn = connect(server).await;
            // The slot of the name `total`.
            let lock = "select slot from tenure_transactions where slot = 8977 for update";
            for _ in 0..50 {
                let mut open = conn.start_transaction(TxOpts::default()).await.unwrap();
                open.query_drop(lock).await.unwrap();
                increment(&mut open, 1_000).await;
                open.commit().await.unwrap();
            }
        };
        Runtime::new()
            .unwrap()
            .block_on(async { tokio::join!(new(), new(), new(), new(), old(), old()) });
        assert_eq!(
            server.sql("select cast(value as char) from total"),
            ["100400"]
        );
    });
}

/// Eight clients lock and unlock a few names. Half of the transactions are rolled back.
#[test]
fn concurrent_transactions_do_not_deadlock() {
    const NAMES: usize = 3;
    on_shared(|server| {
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
                let mut own = transaction::begin_read_committed(&mut conn).await.unwrap();
                let is_locked = match round % 4 {
                    0 => transaction::try_lock(&mut own, format!("{name}"))
                        .await
                        .succeeded(),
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

    on_shared(|server| {
        prepare(server);
        Runtime::new().unwrap().block_on(async {
            let mut ours = MySqlConnection::connect(&server.url()).await.unwrap();
            let mut theirs = MySqlConnection::connect(&server.url()).await.unwrap();
            let mut other = connect(server).await;
            let mut first = transaction::sqlx::begin_read_committed_on(&mut ours)
                .await
                .unwrap();
            let mut second = transaction::sqlx::begin_read_committed_on(&mut theirs)
                .await
                .unwrap();
            let mut third = transaction::begin_read_committed(&mut other).await.unwrap();
            transaction::sqlx::lock(&mut first, "a").await.unwrap();
            assert!(
                !transaction::sqlx::try_lock(&mut second, "a")
                    .await
                    .succeeded()
            );
            assert!(!transaction::try_lock(&mut third, "a").await.succeeded());
            let waiting = transaction::sqlx::lock(&mut second, "a");
            let (locked, ended) = tokio::join!(waiting, first.commit());
            ended.and(locked).unwrap();
            assert!(!transaction::try_lock(&mut third, "a").await.succeeded());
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
    on_shared(|server| {
        prepare(server);
        let runtime = Runtime::new().unwrap();
        let mut conn = runtime.block_on(connect(server));
        let test = runtime.spawn(async move {
            let mut ended = transaction::begin_read_committed(&mut conn).await.unwrap();
            ended.query_drop("rollback").await.unwrap();
            assert!(transaction::lock(&mut ended, "a").await.is_err());
            assert!(transaction::try_lock(&mut ended, "a").await.is_err());
        });
        runtime.block_on(test).unwrap();
    });
}

/// Compiles only if the futures can be spawned.
#[cfg(feature = "sqlx")]
fn _sqlx_futures_are_send(pool: sqlx::MySqlPool) {
    tokio::spawn(async move {
        let mut transaction = transaction::sqlx::begin_read_committed(&pool).await?;
        let work = async |_: &mut transaction::sqlx::ReadCommitted<'_>| Ok::<_, Failure>(());
        transaction::sqlx::once(&mut transaction, "c", DAY, work).await?;
        transaction::sqlx::lock(&mut transaction, "a").await?;
        Ok::<_, Failure>(transaction::sqlx::try_lock(&mut transaction, "b").await?)
    });
}

type Failure = Box<dyn std::error::Error + Send + Sync>;

const DAY: Duration = Duration::from_hours(24);

/// Has an effect, and then returns `result`.
async fn pay(
    transaction: &mut Transaction<'_>,
    keep: Keep,
    result: Result<u32, &'static str>,
) -> Result<(u32, Origin), Failure> {
    let once = transaction::once(transaction, "pay", keep, async |transaction| {
        transaction
            .query_drop("insert into effects values (1)")
            .await?;
        Ok::<_, Failure>(result?)
    });
    once.await.map(|once| (once.value, once.origin))
}

async fn begin(conn: &mut Conn, level: IsolationLevel) -> Transaction<'_> {
    let mut options = TxOpts::default();
    options
        .with_isolation_level(level)
        .with_consistent_snapshot(true);
    conn.start_transaction(options).await.unwrap()
}

#[test]
fn once_commits_its_record_together_with_the_effect() {
    on_both(|server| {
        prepare(server);
        server.sql("create table effects (id int)");
        for level in [
            IsolationLevel::ReadCommitted,
            IsolationLevel::RepeatableRead,
        ] {
            one_waiter_takes_over(server, level);
            // The next round finds an expired record.
            server.sql("delete from effects; update tenure_results set until_us = 1 where name = 'lock:pay'");
        }
        record_is_replaced_only_together_with_the_effect(server);
        #[cfg(feature = "sqlx")]
        once_works_in_a_spawned_task_with_sqlx(server);
    });
}

fn one_waiter_takes_over(server: &Server, level: IsolationLevel) {
    let (locks, runtime) = (server.connect(), Runtime::new().unwrap());
    let effects = || server.sql("select cast(count(*) as char) from effects");
    let mut conn = runtime.block_on(connect(server));
    let mut first = runtime.block_on(begin(&mut conn, level));
    assert_eq!(
        runtime
            .block_on(pay(&mut first, DAY.into(), Ok(0)))
            .unwrap(),
        (0, Origin::Ran)
    );
    let callers = [1, 2, 3].map(|value| {
        let mut conn = runtime.block_on(connect(server));
        runtime.spawn(async move {
            let mut transaction = begin(&mut conn, level).await;
            let paid = pay(&mut transaction, DAY.into(), Ok(value)).await.unwrap();
            transaction.commit().await.map(|()| paid).unwrap()
        })
    });
    wait_until("the callers wait", || {
        server.sql("select 'x' from information_schema.processlist where info like 'insert into tenure_transactions%'").len() == 3
    });
    assert_eq!(
        (locks.last_run("pay"), locks.forget("pay")),
        (Ok(None), Ok(false))
    );
    let neighbour = locks.once(format!("pay:{level}"), DAY, |_| Ok::<_, Failure>(()));
    assert_eq!(neighbour.unwrap().origin, Origin::Ran);
    runtime.block_on(first.rollback()).unwrap();
    let paid = callers.map(|caller| runtime.block_on(caller).unwrap());
    assert_eq!(
        paid.iter()
            .filter(|(_, origin)| *origin == Origin::Ran)
            .count(),
        1
    );
    assert!(
        paid.iter()
            .all(|(value, _)| *value == paid[0].0 && *value > 0),
        "{paid:?}"
    );
    assert_eq!(effects(), ["1"]);
    assert!(locks.last_run("pay").unwrap().unwrap().succeeded);
}

fn record_is_replaced_only_together_with_the_effect(server: &Server) {
    let (locks, runtime) = (server.connect(), Runtime::new().unwrap());
    locks.once("pay", DAY, |_| Ok::<u32, Failure>(1)).unwrap();
    let (mut conn, today) = (runtime.block_on(connect(server)), || Period::days(1).into());
    let mut transaction = runtime.block_on(begin(&mut conn, IsolationLevel::RepeatableRead));
    // A deadlock ends the transaction in the same way.
    let ignores_rollback =
        transaction::once(&mut transaction, "pay", today(), async |transaction| {
            Ok::<_, Failure>(transaction.query_drop("rollback").await?)
        });
    assert!(runtime.block_on(ignores_rollback).is_err());
    runtime.block_on(transaction.commit()).unwrap();

    let mut transaction = runtime.block_on(begin(&mut conn, IsolationLevel::RepeatableRead));
    let calls = [
        (today(), Err("no")),
        (DAY.into(), Ok(2)),
        (today(), Ok(3)),
        (DAY.into(), Ok(4)),
    ];
    let paid = calls.map(|(keep, result)| {
        runtime
            .block_on(pay(&mut transaction, keep, result))
            .ok()
            .map(|(value, _)| value)
    });
    assert_eq!(paid, [None, Some(1), Some(3), Some(3)]);
    assert!(locks.forget("pay").unwrap_err().is_retryable());
    runtime.block_on(transaction.commit()).unwrap();
    assert_eq!(
        server.sql("select cast(id as char) from effects; delete from effects"),
        ["1"]
    );
    assert_eq!(locks.forget("pay"), Ok(true));
}

#[cfg(feature = "sqlx")]
fn once_works_in_a_spawned_task_with_sqlx(server: &Server) {
    use sqlx::{Connection as _, MySqlConnection};

    let (url, runtime) = (server.url(), Runtime::new().unwrap());
    let task = runtime.spawn(async move {
        let (mut connection, mut results) = (MySqlConnection::connect(&url).await?, Vec::new());
        for id in 0..3 {
            let mut transaction = connection.begin().await?;
            let once = transaction::sqlx::once(
                &mut transaction,
                "{%}".repeat(341),
                DAY,
                async |transaction| {
                    let insert = sqlx::query("insert into effects values (?)").bind(id);
                    insert.execute(&mut **transaction).await?;
                    Some(id).filter(|id| *id > 0).ok_or(Failure::from("no"))
                },
            );
            results.push(once.await.ok().map(|once| once.value));
            transaction.commit().await?;
        }
        Ok::<Vec<Option<i32>>, Failure>(results)
    });
    assert_eq!(
        runtime.block_on(task).unwrap().unwrap(),
        [None, Some(1), Some(1)]
    );
    assert_eq!(server.sql("select cast(id as char) from effects"), ["1"]);
}

#[test]
fn timeout_keeps_the_transaction_with_its_locks() {
    let limit = Duration::from_millis(100);
    let [short, long] = [limit, Duration::MAX].map(|it| TransactionLockOptions::new().wait(it));
    on_shared(|server| {
        prepare(server);
        Runtime::new().unwrap().block_on(async {
            let (mut ours, mut theirs) = (connect(server).await, connect(server).await);
            let mut first = transaction::begin_read_committed(&mut ours).await.unwrap();
            let mut second = transaction::begin_read_committed(&mut theirs)
                .await
                .unwrap();
            transaction::lock(&mut first, "a").await.unwrap();
            transaction::lock(&mut second, "kept").await.unwrap();
            let begun = Instant::now();
            let attempt = transaction::lock_with(&mut second, "a", &short).await;
            assert!(attempt.acquired().is_none() && begun.elapsed() >= limit);
            assert_in_time!(begun.elapsed() < Duration::from_secs(20));
            assert!(!transaction::try_lock(&mut first, "kept").await.succeeded());
            // The wait outlasts the limit of the session.
            second
                .query_drop("set innodb_lock_wait_timeout = 1")
                .await
                .unwrap();
            let waiting = transaction::lock_with(&mut second, "a", &long);
            let (attempt, ended) =
                tokio::join!(waiting, first.query_drop("do sleep(2.2); commit; begin"));
            ended.unwrap();
            assert!(attempt.succeeded());
            assert!(!transaction::try_lock(&mut first, "a").await.succeeded());
        });
    });
}

/// Returns the limit of the statement that waits for a transaction lock, in milliseconds.
pub(crate) fn limit_of_wait(server: &Server, wait: impl FnOnce() + Send) -> u64 {
    let mut holder = server.session();
    holder.sql("begin; select '' from tenure_transactions for update");
    let sql = "select info from information_schema.processlist
        where db = database() and id <> connection_id() and info like '%max_execution_time(%'";

    std::thread::scope(move |scope| {
        scope.spawn(wait);
        let mut statement = None;
        wait_until("it waits", || {
            statement = server.sql(sql).pop();
            statement.is_some()
        });
        let statement = statement.unwrap();
        holder.sql("commit");
        let (_, rest) = statement.split_once("max_execution_time(").unwrap();
        rest.split_once(')').unwrap().0.parse().unwrap()
    })
}

/// A backup's `flush tables with read lock` waits for this statement, and blocks all writes.
#[cfg(feature = "sqlx")]
#[test]
fn one_statement_waits_for_at_most_50_seconds_with_both_drivers() {
    use sqlx::{Connection as _, MySqlConnection};

    let options = TransactionLockOptions::new();
    on_shared(|server| {
        prepare(server);
        let runtime = Runtime::new().unwrap();
        let with_mysql_async = async {
            let mut conn = connect(server).await;
            let mut waiter = transaction::begin_read_committed(&mut conn).await.unwrap();
            let attempt = transaction::lock_with(&mut waiter, "a", &options).await;
            assert!(attempt.succeeded());
        };
        let limit = limit_of_wait(server, || runtime.block_on(with_mysql_async));
        assert_eq!(limit, 50_000);

        let with_sqlx = async {
            let mut conn = MySqlConnection::connect(&server.url()).await.unwrap();
            let mut waiter = transaction::sqlx::begin_read_committed_on(&mut conn)
                .await
                .unwrap();
            let attempt = transaction::sqlx::lock_with(&mut waiter, "a", &options).await;
            assert!(attempt.succeeded());
        };
        let limit = limit_of_wait(server, || runtime.block_on(with_sqlx));
        assert_eq!(limit, 50_000);
    });
}

#[test]
fn named_lock_outlasts_a_commit_and_excludes_session_locks() {
    let options = TransactionLockOptions::new().wait(Duration::ZERO);
    on_shared(|server| {
        let config = tenure_client::Config::from_url(&(server.url() + "&mode=session")).unwrap();
        let sessions = tenure_blocking::open_with(&config, tenure_mysql::open).unwrap();
        let runtime = Runtime::new().unwrap();
        let mut ours = runtime.block_on(connect(server));
        for name in ["named:ü */ '", "named:😀", &"named".repeat(20)] {
            runtime.block_on(async {
                let mut transaction = transaction::begin_read_committed(&mut ours).await.unwrap();
                let attempt = named_lock::lock_with(&mut transaction, name, &options).await;
                assert!(attempt.succeeded());
                transaction.commit().await.unwrap();
            });
            assert!(sessions.try_acquire(name).acquired().is_none());
            for was_held in [true, false] {
                assert_eq!(
                    runtime
                        .block_on(named_lock::unlock(&mut ours, name))
                        .unwrap(),
                    was_held
                );
            }
            let _lock = sessions.acquire(name).unwrap();
            let attempt = runtime.block_on(named_lock::lock_with(&mut ours, name, &options));
            assert!(attempt.acquired().is_none());
        }
    });
}

#[cfg(feature = "sqlx")]
#[test]
fn timeouts_work_in_a_spawned_task_with_both_drivers() {
    use sqlx::{Connection as _, MySqlConnection};

    on_shared(|server| {
        prepare(server);
        let (url, runtime) = (server.url(), Runtime::new().unwrap());
        let mut theirs = runtime.block_on(connect(server));
        let options = TransactionLockOptions::new().wait(Duration::from_millis(100));
        let task = runtime.spawn(async move {
            let mut theirs = transaction::begin_read_committed(&mut theirs)
                .await
                .unwrap();
            let _row = transaction::lock_with(&mut theirs, "sqlx:taken", &options)
                .await
                .unwrap();
            let _named = named_lock::lock_with(&mut theirs, "sqlx:taken", &options)
                .await
                .unwrap();
            let mut ours = MySqlConnection::connect(&url).await.unwrap();
            let mut ours = transaction::sqlx::begin_read_committed_on(&mut ours)
                .await
                .unwrap();
            for (name, is_free) in [("sqlx:taken", false), ("sqlx:free", true)] {
                let row = transaction::sqlx::lock_with(&mut ours, name, &options).await;
                assert_eq!(row.succeeded(), is_free);
                let named = named_lock::sqlx::lock_with(&mut ours, name, &options).await;
                assert_eq!(named.succeeded(), is_free);
                assert_eq!(
                    named_lock::sqlx::unlock(&mut ours, name).await.unwrap(),
                    is_free
                );
            }
        });
        runtime.block_on(task).unwrap();
    });
}

/// Later calls reuse the names of the savepoints that a cancelled call leaves behind.
#[test]
fn nested_and_cancelled_calls_roll_back_only_their_own_work() {
    async fn cancel_after_effect(transaction: &mut Transaction<'_>, id: u32) {
        let has_effect = Notify::new();
        let call = transaction::once(transaction, "cancelled", DAY, async |transaction| {
            let insert = format!("insert into effects values ({id})");
            transaction.query_drop(&insert).await?;
            has_effect.notify_one();
            pending::<Result<(), Failure>>().await
        });
        tokio::select! {
            ended = call => panic!("{ended:?}"),
            () = has_effect.notified() => {}
        }
    }

    on_shared(|server| {
        prepare(server);
        server.sql("create table effects (id int)");
        Runtime::new().unwrap().block_on(async {
            let mut conn = connect(server).await;
            let mut transaction = begin(&mut conn, IsolationLevel::RepeatableRead).await;
            cancel_after_effect(&mut transaction, 2).await;
            for (id, result) in [(3, Err("no")), (4, Ok(()))] {
                let outer =
                    transaction::once(&mut transaction, "outer", DAY, async |transaction| {
                        cancel_after_effect(transaction, id).await;
                        pay(transaction, DAY.into(), Err("no")).await.unwrap_err();
                        Ok::<_, Failure>(result?)
                    });
                assert_eq!(outer.await.is_ok(), result.is_ok());
            }
            transaction.commit().await.unwrap();
        });
        let effects = server.sql("select cast(id as char) from effects order by id");
        assert_eq!(effects, ["2", "4"]);
    });
}

#[test]
fn expired_records_are_deleted_on_request() {
    on_shared(|server| {
        prepare(server);
        let fill = || {
            server.sql("insert into tenure_results select slot, '', slot + 1 from tenure_transactions where slot < 1200")
        };
        server.sql("insert into tenure_results values ('kept', '', 1 << 60)");
        let runtime = Runtime::new().unwrap();
        fill();
        let deleted = runtime
            .block_on(async { transaction::delete_expired(&mut connect(server).await).await });
        assert_eq!(deleted.unwrap(), 1_200);
        #[cfg(feature = "sqlx")]
        {
            fill();
            let deleting = async {
                transaction::sqlx::delete_expired(&sqlx::MySqlPool::connect(&server.url()).await?)
                    .await
            };
            assert_eq!(runtime.block_on(deleting).unwrap(), 1_200);
        }
        assert_eq!(
            server.sql("select cast(name as char) from tenure_results"),
            ["kept"]
        );
    });
}
