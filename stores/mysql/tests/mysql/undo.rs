//! How `transaction::once` undoes failed work on a single server, and what that costs.

use std::thread;
use std::time::Duration;

use futures_util::FutureExt as _;
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Transaction, TxOpts};
use tenure_client::once::{Keep, Period};
use tenure_mysql::transaction::{self, any};
use tenure_support::servers::mysql::{Server, on_shared};
use tenure_support::{Failure, wait_until};
use tokio::runtime::Runtime;
use tokio::sync::Barrier;

use crate::caller::{CREATE_EFFECTS, Caller};

const DAY: Duration = Duration::from_hours(24);
const LOCK_FIRST: &str = "update pair set value = 1 where id = 1";
const LOCK_SECOND: &str = "update pair set value = 1 where id = 2";

fn prepare(server: &Server) {
    server.sql(tenure_mysql::CREATE_TABLES);
    server.sql(CREATE_EFFECTS);
    server.sql("create table pair (id int primary key, value int check (value < 2))");
    server.sql("insert into pair values (1, 0), (2, 0)");
}

/// Waits until another session of this database runs a statement.
fn wait_for(server: &Server, statement: &str) {
    let find = format!(
        "select id from information_schema.processlist where db = database() and info = '{statement}'"
    );
    wait_until("the statement runs", || !server.sql(&find).is_empty());
}

/// Makes `victim` lose a deadlock. It must run [`LOCK_FIRST`], and then [`LOCK_SECOND`].
fn assert_deadlock_is_returned(server: &Server, victim: impl FnOnce() -> Failure + Send) {
    let mut rival = server.session();
    rival.sql("begin");
    // This comes first, because the process list can still show a statement after its reply.
    rival.sql(LOCK_SECOND);
    // The server rolls back the transaction that has written less.
    rival.sql(&format!(
        "insert into effects values {}",
        ["()"; 100].join(",")
    ));
    thread::scope(|scope| {
        let victim = scope.spawn(victim);
        wait_for(server, LOCK_SECOND);
        rival.sql(LOCK_FIRST);
        rival.sql("rollback");
        let error = victim.join().unwrap().to_string();
        assert!(error.contains("1213"), "{error}");
    });
}

#[test]
fn deadlock_is_the_error_of_the_work_with_and_without_error_codes() {
    fn victim<const HAS_CODES: bool>(server: &Server) -> Failure {
        let mut caller = Caller::<HAS_CODES>::begin(server);
        let result = caller.once("a", DAY, |it| it.run(LOCK_FIRST).and(it.run(LOCK_SECOND)));
        caller.write("the connection still writes").unwrap();
        result.unwrap_err()
    }
    on_shared(|server| {
        prepare(server);
        assert_deadlock_is_returned(server, || victim::<true>(server));
        assert_deadlock_is_returned(server, || victim::<false>(server));
    });
}

/// The error follows the row with the number of the message.
#[test]
fn deadlock_in_the_wait_for_a_lock_keeps_its_code() {
    on_shared(|server| {
        prepare(server);
        Runtime::new().unwrap().block_on(async {
            let cross = async |own: &str, other: &str, barrier: &Barrier| {
                let mut conn = Conn::from_url(server.url()).await.unwrap();
                let mut open = transaction::begin_read_committed(&mut conn).await.unwrap();
                transaction::lock(&mut open, own).await.unwrap();
                barrier.wait().await;
                let error = transaction::lock(&mut open, other).await.err();
                open.rollback().await.unwrap();
                error.map(|error| <Transaction<'_> as any::Statements>::error_code(&error))
            };
            let barrier = Barrier::new(2);
            let codes = tokio::join!(cross("a", "b", &barrier), cross("b", "a", &barrier));
            assert_eq!(codes.0.xor(codes.1), Some(Some(1213)));
        });
    });
}

/// Also through a wrapper that forwards only `execute` and `query`.
#[test]
fn nothing_commits_after_the_work_has_dropped_a_statement() {
    on_shared(|server| {
        prepare(server);
        // The statement waits for this row, so its reply comes only after the drop.
        let mut rival = server.session();
        for result in [Ok(()), Err("too slow")] {
            rival.sql(&format!("begin; {LOCK_FIRST}"));
            Runtime::new().unwrap().block_on(async {
                let mut conn = Conn::from_url(server.url()).await.unwrap();
                let open = conn.start_transaction(TxOpts::default()).await.unwrap();
                let mut recorder = Recorder(open, Vec::new());
                let work = async |Recorder(open, _): &mut Recorder<'_>| {
                    open.query_drop("insert into effects values ()").await?;
                    assert!(open.query_drop(LOCK_FIRST).now_or_never().is_none());
                    thread::scope(|scope| drop(scope.spawn(|| rival.sql("rollback"))));
                    Ok::<_, Failure>(result?)
                };
                assert!(any::once(&mut recorder, "a", DAY, work).await.is_err());
                assert!(recorder.0.commit().await.is_err());
            });
            assert!(server.sql("select 1 from effects").is_empty());
        }
    });
}

/// Records the messages of a driver that accepts several statements in each.
struct Recorder<'a>(Transaction<'a>, Vec<String>);

impl any::Statements for Recorder<'_> {
    type Error = mysql_async::Error;
    const QUERY_TAKES_SEVERAL: bool = true;

    async fn execute(&mut self, sql: &str) -> mysql_async::Result<()> {
        self.query(sql).await.map(drop)
    }

    async fn query(&mut self, sql: &str) -> mysql_async::Result<Option<Vec<u8>>> {
        self.1.push(sql.to_owned());
        any::Statements::query(&mut self.0, sql).await
    }
}

/// MySQL gets slower with each savepoint that ends only by the release of an earlier one.
#[test]
fn calls_take_few_round_trips_and_release_each_savepoint_by_its_name() {
    let calls: [(Keep, _, _); 3] = [
        (DAY.into(), Err("declined"), 3),
        (DAY.into(), Ok(()), 2),
        (Period::days(1).into(), Ok(()), 3),
    ];
    on_shared(|server| {
        prepare(server);
        Runtime::new().unwrap().block_on(async {
            let mut conn = Conn::from_url(server.url()).await.unwrap();
            for (keep, result, round_trips) in calls.clone() {
                let open = conn.start_transaction(TxOpts::default()).await.unwrap();
                let mut recorder = Recorder(open, Vec::new());
                let work = async |_: &mut Recorder<'_>| Ok::<_, Failure>(result?);
                let once = any::once(&mut recorder, "a", keep, work).await;
                assert_eq!(once.is_ok(), result.is_ok());
                let Recorder(open, messages) = recorder;
                open.commit().await.unwrap();

                assert_eq!(messages.len(), round_trips, "{messages:?}");
                assert_savepoints_are_released(&messages.join(";"));
            }
        });
    });
}

fn assert_savepoints_are_released(statements: &str) {
    let mut open = Vec::new();
    for statement in statements.split(';') {
        match Vec::from_iter(statement.split_whitespace())[..] {
            ["savepoint", name] if !open.contains(&name) => open.push(name),
            ["release", "savepoint", name] => assert_eq!(open.pop(), Some(name)),
            ["rollback", "to", "savepoint", name] => {
                open.truncate(open.iter().position(|it| *it == name).unwrap() + 1);
            }
            _ => {}
        }
    }
    assert!(open.is_empty(), "{open:?}");
}

/// sqlx returns the error of an earlier statement instead of sending the next one.
#[cfg(feature = "sqlx")]
mod with_sqlx {
    use std::sync::mpsc;

    use sqlx::{Connection as _, Executor as _, MySqlConnection};
    use tenure_mysql::transaction::sqlx::once;
    use tenure_support::wait::LONG;
    use tokio::sync::Notify;

    use super::*;

    #[test]
    fn deadlock_in_a_nested_transaction_is_the_error_of_the_work() {
        on_shared(|server| {
            prepare(server);
            let victim = async || {
                let mut connection = MySqlConnection::connect(&server.url()).await?;
                let mut open = connection.begin().await?;
                let call = once(&mut open, "a", DAY, async |open| {
                    let mut nested = open.begin().await?;
                    nested.execute(LOCK_FIRST).await?;
                    nested.execute(LOCK_SECOND).await?;
                    Ok::<_, Failure>(())
                });
                call.await
            };
            let runtime = Runtime::new().unwrap();
            assert_deadlock_is_returned(server, || runtime.block_on(victim()).unwrap_err());
        });
    }

    #[test]
    fn work_that_gives_up_on_a_failing_statement_is_undone_alone() {
        const FAIL: &str = "update pair set value = 2 where id = 1";
        on_shared(|server| {
            prepare(server);
            let mut rival = server.session();
            rival.sql("begin");
            rival.sql(LOCK_FIRST);
            let give_up = Notify::new();
            let (sender, has_given_up) = mpsc::channel();
            let caller = async || {
                let mut connection = MySqlConnection::connect(&server.url()).await?;
                let mut open = connection.begin().await?;
                open.execute("insert into effects (text) values ('own')")
                    .await?;
                let call = once(&mut open, "a", DAY, async |open| {
                    open.execute("insert into effects (text) values ('work')")
                        .await?;
                    tokio::select! {
                        () = give_up.notified() => sender.send(())?,
                        ended = open.execute(FAIL) => panic!("{ended:?}"),
                    }
                    Err::<(), Failure>("too slow".into())
                });
                assert_eq!(call.await.unwrap_err().to_string(), "too slow");
                Ok::<_, Failure>(open.commit().await?)
            };
            thread::scope(|scope| {
                scope.spawn(|| Runtime::new().unwrap().block_on(caller()).unwrap());
                wait_for(server, FAIL);
                give_up.notify_one();
                has_given_up.recv_timeout(LONG).unwrap();
                rival.sql("commit");
            });
            assert_eq!(server.sql("select text from effects"), ["own"]);
        });
    }
}
