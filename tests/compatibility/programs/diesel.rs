//! Uses transaction locks and `once` through diesel. Argument: the URL of PostgreSQL.

use std::time::Duration;

use diesel::connection::SimpleConnection;
use diesel::dsl::sql;
use diesel::prelude::*;
use diesel::sql_types::Text;
use pollster::block_on;
use tenure::postgres::transaction::any;

type Failure = Box<dyn std::error::Error>;

struct Db<'a>(&'a mut PgConnection);

impl any::Statements for Db<'_> {
    type Error = diesel::result::Error;

    async fn execute(&mut self, statements: &str) -> QueryResult<()> {
        self.0.batch_execute(statements)
    }

    async fn query(&mut self, select: &str) -> QueryResult<Option<String>> {
        sql::<Text>(select).get_result(self.0).optional()
    }
}

fn main() -> Result<(), Failure> {
    let url = std::env::args().nth(1).unwrap();
    let mut first = PgConnection::establish(&url)?;
    let mut second = PgConnection::establish(&url)?;
    first.batch_execute(tenure::postgres::CREATE_TABLES)?;
    first.batch_execute("create table payments (id int)")?;

    assert!(block_on(any::lock(&mut Db(&mut first), "no transaction")).is_err());
    assert!(block_on(any::try_lock(&mut Db(&mut first), "no transaction")).is_err());

    let mut is_free = || {
        second.transaction(|it| match block_on(any::try_lock(&mut Db(it), "a")) {
            Ok(()) => Ok(true),
            Err(tenure::TransactionLockError::Taken) => Ok(false),
            Err(tenure::TransactionLockError::Driver(error)) => Err(error),
        })
    };
    first.transaction(|connection| {
        block_on(any::lock(&mut Db(connection), "a"))?;
        is_free().map(|is_free| assert!(!is_free))
    })?;
    assert!(is_free()?);

    for receipt in [1, 2] {
        let paid = first.transaction(|connection| {
            let day = Duration::from_hours(24);
            block_on(any::once(&mut Db(connection), "pay", day, async |db| {
                db.0.batch_execute("insert into payments values (1)")?;
                Ok::<u64, Failure>(receipt)
            }))
        })?;
        assert_eq!(paid.value, 1);
    }
    let count = sql::<Text>("select count(*)::text from payments");
    assert_eq!(count.get_result::<String>(&mut first)?, "1");
    Ok(())
}
