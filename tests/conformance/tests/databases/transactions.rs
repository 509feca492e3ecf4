//! Fails each statement of `transaction::once` in turn, and then commits.
//!
//! The caller commits even after an error of the driver, where the reference asks for a rollback.

use mysql_async::prelude::Queryable as _;
use tenure_client::once::Period;
use tenure_mysql::transaction::any as mysql;
use tenure_postgres::transaction::any as postgres;
use tokio_postgres::{NoTls, SimpleQueryMessage};

use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Failure {
    /// The work's own error.
    Declined,
    /// An error of the driver, with the number that MySQL or MariaDB has sent.
    Driver(Option<u16>),
}

/// The server has interrupted a statement. On PostgreSQL, that aborts the transaction.
const INTERRUPTED: Failure = Failure::Driver(Some(1317));
/// The driver has given up, and the server knows nothing of that.
const TIMED_OUT: Failure = Failure::Driver(None);

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self:?}")
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        panic!("{error}")
    }
}

enum Connection {
    PostgreSql(tokio_postgres::Client),
    MySql(mysql_async::Conn),
}

struct Caller {
    connection: Connection,
    /// How many steps pass before this error. Each statement has one before it, and one after it.
    fault: Option<(u32, Failure)>,
    period: Period,
}

impl Caller {
    async fn connect(kind: Database, url: &str) -> Caller {
        let connection = if kind == Database::PostgreSql {
            let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
            tokio::spawn(connection);
            Connection::PostgreSql(client)
        } else {
            Connection::MySql(mysql_async::Conn::from_url(url).await.unwrap())
        };
        Caller {
            connection,
            fault: None,
            period: Period::days(1),
        }
    }

    /// Runs a statement without a fault, and returns its first value.
    async fn run(&mut self, sql: &str) -> Result<Option<Vec<u8>>, Failure> {
        match &mut self.connection {
            Connection::PostgreSql(client) => {
                let reply = client
                    .simple_query(sql)
                    .await
                    .or(Err(Failure::Driver(None)))?;
                Ok(reply.iter().find_map(|part| match part {
                    SimpleQueryMessage::Row(row) => row.get(0).map(Vec::from),
                    _ => None,
                }))
            }
            Connection::MySql(conn) => conn.query_first(sql).await.map_err(|error| match error {
                mysql_async::Error::Server(error) => Failure::Driver(Some(error.code)),
                error => panic!("{error}"),
            }),
        }
    }

    async fn run_with_fault(&mut self, statements: &str) -> Result<Option<Vec<u8>>, Failure> {
        let mut value = None;
        for sql in statements.split(';') {
            self.step().await?;
            value = self.run(sql).await?;
            self.step().await?;
        }
        Ok(value)
    }

    async fn step(&mut self) -> Result<(), Failure> {
        match self.fault.take() {
            Some((0, failure)) => {
                if failure == INTERRUPTED {
                    self.run("select no_such_column").await.unwrap_err();
                }
                return Err(failure);
            }
            Some((steps, failure)) => self.fault = Some((steps - 1, failure)),
            None => {}
        }
        Ok(())
    }

    /// Calls `once` for each of these results, each inside the work of the one before it. A call
    /// is named after the number of results that remain.
    async fn once(&mut self, results: &[Result<(), Failure>]) -> Result<(), Failure> {
        let [result, inner @ ..] = results else {
            return Ok(());
        };
        let name = results.len().to_string();
        let work = async |caller: &mut Caller| {
            caller
                .run(&format!("insert into effects values ({name})"))
                .await?;
            match Box::pin(caller.once(inner)).await {
                Ok(()) | Err(Failure::Declined) => *result,
                failure => failure,
            }
        };
        let period = self.period.clone();
        let once = match self.connection {
            Connection::PostgreSql(_) => postgres::once(self, &name, period, work).await,
            Connection::MySql(_) => mysql::once(self, &name, period, work).await,
        };
        once.map(|once| once.value)
    }

    async fn has_effect(&mut self, id: usize) -> bool {
        let select = format!("select id from effects where id = {id}");
        self.run(&select).await.unwrap().is_some()
    }
}

impl mysql::Statements for Caller {
    type Error = Failure;

    async fn execute(&mut self, sql: &str) -> Result<(), Failure> {
        self.run_with_fault(sql).await.map(drop)
    }

    async fn query(&mut self, sql: &str) -> Result<Option<Vec<u8>>, Failure> {
        self.run_with_fault(sql).await
    }

    fn error_code(error: &Failure) -> Option<u16> {
        match error {
            Failure::Driver(code) => *code,
            Failure::Declined => None,
        }
    }
}

impl postgres::Statements for Caller {
    type Error = Failure;

    async fn execute(&mut self, sql: &str) -> Result<(), Failure> {
        self.run_with_fault(sql).await.map(drop)
    }

    async fn query(&mut self, sql: &str) -> Result<Option<String>, Failure> {
        let value = self.run_with_fault(sql).await?;
        Ok(value.map(|value| String::from_utf8(value).unwrap()))
    }
}

/// Runs one transaction, and checks what it has committed. Returns whether it has met the fault.
async fn check(
    caller: &mut Caller,
    locks: &BlockingLocks,
    results: &[Result<(), Failure>],
    fault: (u32, Failure),
) -> bool {
    // The outer of two calls finds a record that does not count for its period.
    caller.run("delete from effects").await.unwrap();
    caller.run("delete from tenure_results").await.unwrap();
    if results.len() == 2 {
        locks.once("2", 10 * LONG, |_| Ok::<_, Error>(())).unwrap();
    }
    let period_of = |name: usize| locks.last_run(name.to_string()).unwrap()?.period_start;

    caller.run("begin").await.unwrap();
    caller.run("insert into effects values (0)").await.unwrap();
    caller.fault = Some(fault);
    let result = caller.once(results).await;
    let has_met_fault = caller.fault.take().is_none();
    caller.run("commit").await.unwrap();

    let case = format!("{results:?} with {fault:?} gave {result:?}");
    let is_told = has_met_fault && matches!(result, Err(Failure::Driver(_)));
    assert!(is_told || result == results[0], "{case}");
    assert!(
        is_told || caller.has_effect(0).await,
        "writes are lost: {case}"
    );
    for (depth, name) in (1..=results.len()).rev().enumerate() {
        let has_effect = caller.has_effect(name).await;
        assert_eq!(
            has_effect,
            period_of(name).is_some(),
            "record {name}: {case}"
        );
        let is_success = results[..=depth].iter().all(Result::is_ok);
        assert!(
            has_effect == is_success || is_told && !has_effect,
            "work {name}: {case}"
        );
    }
    has_met_fault
}

#[test]
fn rule_s25_work_and_its_record_commit_together_whichever_statement_fails() {
    let [ok, no] = [Ok(()), Err(Failure::Declined)];
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    on_each_database(|kind, database| {
        database.run("create table effects (id int)").unwrap();
        let locks = connect(database);
        let mut caller = runtime.block_on(Caller::connect(kind, &database.url()));
        for results in [&[no][..], &[ok], &[no, no], &[no, ok], &[ok, no], &[ok, ok]] {
            for failure in [INTERRUPTED, TIMED_OUT] {
                let mut step = 0;
                while runtime.block_on(check(&mut caller, &locks, results, (step, failure))) {
                    step += 1;
                }
                assert!(step >= 10, "{step}");
            }
        }
    });
}
