//! Locks that belong to a transaction of the caller.

use std::assert_matches;
use std::future::pending;
use std::time::{Duration, Instant};

use tenure_client::TransactionLockOptions;
use tenure_client::once::{Keep, Origin, Period};
use tenure_postgres::{lock_id, transaction};
use tenure_support::servers::postgres::{Database, Server};
use tenure_support::{Attempted, wait_until};
use tokio::runtime::Runtime;
use tokio::sync::Notify;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, IsolationLevel, NoTls, Transaction};

async fn connect(database: &Database<'_>) -> Client {
    let (client, connection) = tokio_postgres::connect(&database.url(), NoTls)
        .await
        .unwrap();
    tokio::spawn(connection);
    client
}

#[test]
fn lock_is_released_when_its_transaction_ends() {
    let database = Server::shared().database();
    let admin = database.session();
    admin.run("create table total (value int); insert into total values (0)");
    let sessions = database.connect_with("mode=session").unwrap();
    let is_taken = || !sessions.try_acquire("a").succeeded();
    Runtime::new().unwrap().block_on(async {
        let (mut ours, mut theirs) = (connect(&database).await, connect(&database).await);
        for commits in [true, false] {
            let first = ours.transaction().await.unwrap();
            transaction::lock(&first, "a").await.unwrap();
            let second = theirs.transaction().await.unwrap();
            assert!(!transaction::try_lock(&second, "a").await.succeeded());
            assert!(transaction::try_lock(&second, "b").await.succeeded());
            assert!(tokio::task::block_in_place(is_taken));
            first
                .batch_execute("update total set value = value + 1")
                .await
                .unwrap();
            let waiting = transaction::lock(&second, "a");
            let end = async {
                match commits {
                    true => first.commit().await.unwrap(),
                    false => first.rollback().await.unwrap(),
                }
            };
            let (locked, ()) = tokio::join!(waiting, end);
            locked.unwrap();
            // The second transaction sees the previous holder's write.
            let row = second
                .query_one("select value from total", &[])
                .await
                .unwrap();
            assert_eq!(row.get::<_, i32>(0), 1);
            second.rollback().await.unwrap();
            assert!(!tokio::task::block_in_place(is_taken));
        }
        let held = tokio::task::block_in_place(|| sessions.acquire("a").unwrap());
        let first = ours.transaction().await.unwrap();
        assert!(!transaction::try_lock(&first, "a").await.succeeded());
        tokio::task::block_in_place(|| held.release().unwrap());
        assert!(transaction::try_lock(&first, "a").await.succeeded());
        // The statement of the .NET library also finds the lock taken.
        let sql = format!("SELECT pg_try_advisory_xact_lock({});", lock_id("a"));
        assert_eq!(tokio::task::block_in_place(|| admin.run(&sql)), ["f"]);
    });
}

#[test]
fn timeout_keeps_the_transaction_with_its_locks_and_settings() {
    let database = Server::shared().database();
    let admin = database.session();
    let limit = Duration::from_millis(100);
    let [short, long] = [limit, Duration::MAX].map(|it| TransactionLockOptions::new().wait(it));
    admin.run(&format!("select pg_advisory_lock({})", lock_id("a")));
    let runtime = Runtime::new().unwrap();
    let [mut ours, mut theirs] = [(); 2].map(|()| runtime.block_on(connect(&database)));
    let [ours, theirs] =
        [&mut ours, &mut theirs].map(|it| runtime.block_on(it.transaction()).unwrap());
    runtime.block_on(async {
        ours.batch_execute("set local lock_timeout = '77s'")
            .await
            .unwrap();
        transaction::lock(&ours, "kept").await.unwrap();
        let begun = Instant::now();
        let attempt = transaction::lock_with(&ours, "a", &short).await;
        assert!(attempt.acquired().is_none() && begun.elapsed() >= limit);
    });
    std::thread::scope(|scope| {
        // This also checks that the future is `Send`.
        let request = async { transaction::lock_with(&ours, "a", &long).await };
        let waiting = scope.spawn(|| runtime.block_on(request));
        let waiters = "select count(*) from pg_stat_activity where pg_backend_pid() = any(pg_blocking_pids(pid))";
        wait_until("it waits", || admin.number(waiters) == 1);
        admin.run("select pg_advisory_unlock_all()");
        assert!(waiting.join().unwrap().succeeded());
    });
    runtime.block_on(async {
        let setting = ours.query_one("show lock_timeout", &[]).await.unwrap();
        assert_eq!(setting.get::<_, &str>(0), "77s");
        for name in ["a", "kept"] {
            assert!(!transaction::try_lock(&theirs, name).await.succeeded());
        }
    });
}

#[cfg(feature = "sqlx")]
#[test]
fn sqlx_transactions_use_the_same_locks() {
    use sqlx::{Connection as _, PgConnection};

    let database = Server::shared().database();
    Runtime::new().unwrap().block_on(async {
        let mut ours = PgConnection::connect(&database.url()).await.unwrap();
        let mut theirs = PgConnection::connect(&database.url()).await.unwrap();
        let mut other = connect(&database).await;
        let mut first = ours.begin().await.unwrap();
        let mut second = theirs.begin().await.unwrap();
        let third = other.transaction().await.unwrap();
        transaction::sqlx::lock(&mut first, "a").await.unwrap();
        assert!(
            !transaction::sqlx::try_lock(&mut second, "a")
                .await
                .succeeded()
        );
        assert!(!transaction::try_lock(&third, "a").await.succeeded());
        let waiting = transaction::sqlx::lock(&mut second, "a");
        let (locked, ended) = tokio::join!(waiting, first.commit());
        ended.and(locked).unwrap();
        assert!(!transaction::try_lock(&third, "a").await.succeeded());
    });
}

#[test]
fn numeric_ids_exclude_other_programs() {
    let database = Server::shared().database();
    let other = database.session();
    let locks = database
        .connect_with("mode=session&numeric_ids=true")
        .unwrap();
    let is_free = |name| locks.try_acquire(name).succeeded();
    other.run("select pg_advisory_lock(12345), pg_advisory_lock(-7)");
    assert_eq!(
        ["12345", "-7", "012345", "+12345"].map(is_free),
        [false, false, true, true]
    );
    // Without the parameter, a number is a name like any other.
    let by_name = database.connect_with("mode=session").unwrap();
    assert!(by_name.try_acquire("12345").succeeded());
    let _held = locks.acquire("1").unwrap();
    assert_eq!(other.run("select pg_try_advisory_lock(1)"), ["f"]);
    Runtime::new().unwrap().block_on(async {
        let mut client = connect(&database).await;
        let ours = client.transaction().await.unwrap();
        assert!(!transaction::try_lock_by_id(&ours, 12345).await.succeeded());
        transaction::lock_by_id(&ours, 2).await.unwrap();
        assert!(!tokio::task::block_in_place(|| is_free("2")));
    });
}

type Failure = Box<dyn std::error::Error + Send + Sync>;

const DAY: Duration = Duration::from_hours(24);

/// Has an effect, and then returns `result`.
async fn pay(
    transaction: &mut Transaction<'_>,
    result: Result<u32, &'static str>,
) -> Result<(u32, Origin), Failure> {
    let once = transaction::once(transaction, "pay", DAY, async |transaction| {
        transaction
            .batch_execute("insert into effects values (1)")
            .await?;
        Ok::<_, Failure>(result?)
    });
    once.await.map(|once| (once.value, once.origin))
}

#[test]
fn once_commits_its_record_together_with_the_effect() {
    let database = Server::shared().database();
    let (locks, admin, runtime) = (
        database.connect(),
        database.session(),
        Runtime::new().unwrap(),
    );
    admin.run("create table effects (id int)");
    let waiting = "select count(*) from pg_stat_activity where wait_event_type = 'Lock' and datname = current_database()";
    for level in [
        IsolationLevel::ReadCommitted,
        IsolationLevel::RepeatableRead,
    ] {
        let mut client = runtime.block_on(connect(&database));
        let mut first = runtime.block_on(client.transaction()).unwrap();
        assert_eq!(
            runtime
                .block_on(pay(&mut first, Err("no")))
                .unwrap_err()
                .to_string(),
            "no"
        );
        runtime.block_on(first.commit()).unwrap();
        assert_eq!(admin.number("select count(*) from effects"), 0);

        // Three callers wait for a transaction that is rolled back.
        let mut first = runtime.block_on(client.transaction()).unwrap();
        assert_eq!(
            runtime.block_on(pay(&mut first, Ok(0))).unwrap(),
            (0, Origin::Ran)
        );
        let callers = [1, 2, 3].map(|value| {
            let mut client = runtime.block_on(connect(&database));
            runtime.spawn(async move {
                loop {
                    let mut transaction = client
                        .build_transaction()
                        .isolation_level(level)
                        .start()
                        .await
                        .unwrap();
                    match pay(&mut transaction, Ok(value)).await {
                        Ok(paid) => return transaction.commit().await.map(|()| paid).unwrap(),
                        Err(error) => {
                            let code = error.downcast_ref().and_then(tokio_postgres::Error::code);
                            assert_eq!(code, Some(&SqlState::T_R_SERIALIZATION_FAILURE));
                            assert_matches!(level, IsolationLevel::RepeatableRead);
                        }
                    }
                }
            })
        });
        wait_until("the callers wait", || admin.number(waiting) == 3);
        assert_eq!(
            (locks.last_run("pay"), locks.forget("pay")),
            (Ok(None), Ok(false))
        );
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
        assert_eq!(admin.number("select count(*) from effects"), 1);
        assert!(locks.last_run("pay").unwrap().unwrap().succeeded);
        // The next round finds an expired record.
        admin.run("delete from effects; update tenure_results set until_us = 1");
    }
}

#[test]
fn once_replaces_the_record_of_an_earlier_period_without_blocking_a_client() {
    let database = Server::shared().database();
    let (locks, runtime) = (database.connect(), Runtime::new().unwrap());
    let mut client = runtime.block_on(connect(&database));
    locks.once("job", DAY, |_| Ok::<u32, Failure>(1)).unwrap();
    let mut transaction = runtime.block_on(client.transaction()).unwrap();
    let once = |keep: Keep| {
        let once = transaction::once(&mut transaction, "job", keep, async |_| {
            Ok::<u32, Failure>(2)
        });
        runtime.block_on(once).unwrap().value
    };
    assert_eq!(
        [DAY.into(), Period::days(1).into(), DAY.into()].map(once),
        [1, 2, 2]
    );
    let blocked = locks.forget("job").unwrap_err();
    assert!(blocked.is_retryable() || matches!(blocked, tenure_blocking::Error::OutcomeUnknown(_)));
    runtime.block_on(transaction.commit()).unwrap();
    assert!(
        locks
            .last_run("job")
            .unwrap()
            .unwrap()
            .period_start
            .is_some()
    );
    assert_eq!(locks.forget("job"), Ok(true));
}

#[cfg(feature = "sqlx")]
#[test]
fn once_works_in_a_spawned_task_with_sqlx() {
    use sqlx::{Connection as _, PgConnection};

    let database = Server::shared().database();
    let (admin, url, runtime) = (database.session(), database.url(), Runtime::new().unwrap());
    admin.run(tenure_postgres::CREATE_TABLES);
    admin.run("create table effects (id int)");
    let task = runtime.spawn(async move {
        let (mut connection, mut results) = (PgConnection::connect(&url).await?, Vec::new());
        for id in 0..3 {
            let mut transaction = connection.begin().await?;
            let once = transaction::sqlx::once(&mut transaction, &url, DAY, async |transaction| {
                let insert = sqlx::query("insert into effects values ($1)").bind(id);
                insert.execute(&mut **transaction).await?;
                Some(id).filter(|id| *id > 0).ok_or(Failure::from("no"))
            });
            results.push(once.await.ok().map(|once| once.value));
            transaction.commit().await?;
        }
        Ok::<Vec<Option<i32>>, Failure>(results)
    });
    assert_eq!(
        runtime.block_on(task).unwrap().unwrap(),
        [None, Some(1), Some(1)]
    );
    assert_eq!(admin.run("select id from effects"), ["1"]);
}

#[cfg(feature = "sqlx")]
#[test]
fn timeout_works_in_a_spawned_task_with_sqlx() {
    use sqlx::{Connection as _, PgConnection};

    let database = Server::shared().database();
    let (admin, url, runtime) = (database.session(), database.url(), Runtime::new().unwrap());
    admin.run(&format!("select pg_advisory_lock({})", lock_id("taken")));
    let options = TransactionLockOptions::new().wait(Duration::from_millis(100));
    let task = runtime.spawn(async move {
        let mut connection = PgConnection::connect(&url).await.unwrap();
        let mut ours = connection.begin().await.unwrap();
        for name in ["taken", "free"] {
            let attempt = transaction::sqlx::lock_with(&mut ours, name, &options).await;
            assert_eq!(attempt.succeeded(), name == "free");
        }
    });
    runtime.block_on(task).unwrap();
}

/// Later calls reuse the names of the savepoints that a cancelled call leaves behind.
#[test]
fn nested_and_cancelled_calls_roll_back_only_their_own_work() {
    async fn cancel_after_effect(transaction: &mut Transaction<'_>, id: u32) {
        let has_effect = Notify::new();
        let call = transaction::once(transaction, "cancelled", DAY, async |transaction| {
            let insert = format!("insert into effects values ({id})");
            transaction.batch_execute(&insert).await?;
            has_effect.notify_one();
            pending::<Result<(), Failure>>().await
        });
        tokio::select! {
            ended = call => panic!("{ended:?}"),
            () = has_effect.notified() => {}
        }
    }

    let database = Server::shared().database();
    let admin = database.session();
    admin.run(tenure_postgres::CREATE_TABLES);
    admin.run("create table effects (id int)");
    Runtime::new().unwrap().block_on(async {
        let mut client = connect(&database).await;
        let mut transaction = client.transaction().await.unwrap();
        cancel_after_effect(&mut transaction, 2).await;
        for (id, result) in [(3, Err("no")), (4, Ok(()))] {
            let outer = transaction::once(&mut transaction, "outer", DAY, async |transaction| {
                cancel_after_effect(transaction, id).await;
                pay(transaction, Err("no")).await.unwrap_err();
                Ok::<_, Failure>(result?)
            });
            assert_eq!(outer.await.is_ok(), result.is_ok());
        }
        transaction.commit().await.unwrap();
    });
    assert_eq!(admin.run("select id from effects order by id"), ["2", "4"]);
}

#[test]
fn expired_records_are_deleted_on_request() {
    let database = Server::shared().database();
    let admin = database.session();
    admin.run(tenure_postgres::CREATE_TABLES);
    let fill = || {
        admin.run("insert into tenure_results (key, value, until_us) select n::text::bytea, '', n from generate_series(1, 2500) n")
    };
    admin.run(
        "insert into tenure_results (key, value, until_us) values ('kept', '', 1::bigint << 60)",
    );
    let runtime = Runtime::new().unwrap();
    fill();
    let deleted =
        runtime.block_on(async { transaction::delete_expired(&connect(&database).await).await });
    assert_eq!(deleted.unwrap(), 2_500);
    #[cfg(feature = "sqlx")]
    {
        fill();
        let deleting = async {
            transaction::sqlx::delete_expired(&sqlx::PgPool::connect(&database.url()).await?).await
        };
        assert_eq!(runtime.block_on(deleting).unwrap(), 2_500);
    }
    assert_eq!(admin.number("select count(*) from tenure_results"), 1);
}

/// sqlx returns the error of a dropped statement instead of sending the next one.
#[cfg(feature = "sqlx")]
#[test]
fn work_that_gives_up_on_a_failing_statement_is_undone_alone() {
    use sqlx::{Connection as _, Executor as _, PgConnection};

    let database = Server::shared().database();
    let admin = database.session();
    admin.run(tenure_postgres::CREATE_TABLES);
    admin.run("create table effects (id int primary key)");
    let test = async {
        let rival = connect(&database).await;
        rival
            .batch_execute("begin; insert into effects values (3)")
            .await?;
        let is_blocked =
            "select 1 from pg_locks where pg_backend_pid() = any(pg_blocking_pids(pid))";

        let mut connection = PgConnection::connect(&database.url()).await?;
        let mut open = connection.begin().await?;
        open.execute("insert into effects values (1)").await?;
        let once = transaction::sqlx::once(&mut open, "a", DAY, async |open| {
            open.execute("insert into effects values (2)").await?;
            tokio::select! {
                ended = open.execute("insert into effects values (3)") => panic!("{ended:?}"),
                () = async { while rival.execute(is_blocked, &[]).await.unwrap() == 0 {} } => {}
            }
            rival.batch_execute("commit").await?;
            Err::<(), Failure>("too slow".into())
        });
        assert_eq!(once.await.unwrap_err().to_string(), "too slow");
        Ok::<_, Failure>(open.commit().await?)
    };
    Runtime::new().unwrap().block_on(test).unwrap();
    assert_eq!(admin.run("select id from effects order by id"), ["1", "3"]);
}

#[test]
fn failed_undo_replaces_the_error_of_the_work_unless_the_connection_has_ended() {
    let database = Server::shared().database();
    database.session().run(tenure_postgres::CREATE_TABLES);
    let error_after = async |sql| {
        let mut client = connect(&database).await;
        let mut open = client.transaction().await.unwrap();
        open.batch_execute("savepoint own").await.unwrap();
        let once = transaction::once(&mut open, "a", DAY, async |open| {
            let _ = open.batch_execute(sql).await;
            Err::<(), Failure>("declined".into())
        });
        once.await.unwrap_err()
    };
    Runtime::new().unwrap().block_on(async {
        assert!(
            error_after("release savepoint own")
                .await
                .is::<tokio_postgres::Error>()
        );
        let error = error_after("select pg_terminate_backend(pg_backend_pid())").await;
        assert_eq!(error.to_string(), "declined");
    });
}
