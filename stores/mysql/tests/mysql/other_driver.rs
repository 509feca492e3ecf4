//! `transaction::any` with the blocking crate `mysql`, which reports only the error of the first
//! statement in a call.

use std::error::Error;
use std::time::Duration;

use futures_util::FutureExt as _;
use mysql::Conn;
use mysql::prelude::Queryable as _;
use tenure_client::TransactionLockOptions;
use tenure_mysql::transaction::any;
use tenure_support::Attempted;
use tenure_support::servers::mysql::{Server, on_shared};

use crate::transactions::limit_of_wait;

const DAY: Duration = Duration::from_hours(24);

/// The obvious adapter.
struct Db<const SEVERAL: bool = false>(Conn);

impl<const SEVERAL: bool> any::Statements for Db<SEVERAL> {
    type Error = mysql::Error;
    const QUERY_TAKES_SEVERAL: bool = SEVERAL;

    async fn execute(&mut self, sql: &str) -> mysql::Result<()> {
        self.0.query_drop(sql)
    }

    async fn query(&mut self, sql: &str) -> mysql::Result<Option<Vec<u8>>> {
        self.0.query_first(sql)
    }

    fn error_code(error: &mysql::Error) -> Option<u16> {
        match error {
            mysql::Error::MySqlError(error) => Some(error.code),
            _ => None,
        }
    }
}

fn begin<const SEVERAL: bool>(server: &Server) -> Db<SEVERAL> {
    let mut connection = Conn::new(server.url().as_str()).unwrap();
    connection.query_drop("begin").unwrap();
    Db(connection)
}

fn begin_for_locks<const SEVERAL: bool>(server: &Server) -> any::ReadCommitted<Db<SEVERAL>> {
    let begun = any::begin_read_committed(async |set_level| {
        let mut connection = Conn::new(server.url().as_str())?;
        connection.query_drop(set_level)?;
        connection.query_drop("begin").map(|()| Db(connection))
    });
    run(begun).unwrap()
}

/// The driver blocks, so no future is ever pending.
fn run<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().unwrap()
}

fn gets_lock(db: &mut any::ReadCommitted<impl any::Statements<Error = mysql::Error>>) -> bool {
    let options = TransactionLockOptions::new().wait(Duration::from_millis(300));
    let attempt = run(any::lock_with(db, "order:42", &options));
    attempt.succeeded()
}

#[test]
fn wait_for_a_taken_lock_ends_without_it() {
    on_shared(|server| {
        server.sql(tenure_mysql::CREATE_TABLES);
        let mut holder = begin_for_locks::<false>(server);
        run(any::lock(&mut holder, "order:42")).unwrap();

        let mut waiter = begin_for_locks::<false>(server);
        assert!(!gets_lock(&mut waiter));
        // This adapter promises more than its driver does.
        assert!(!gets_lock(&mut begin_for_locks::<true>(server)));

        holder.0.query_drop("commit").unwrap();
        assert!(gets_lock(&mut waiter));
    });
}

#[test]
fn no_lock_is_granted_outside_a_transaction() {
    on_shared(|server| {
        server.sql(tenure_mysql::CREATE_TABLES);
        let mut db = begin_for_locks::<false>(server);
        db.0.query_drop("commit").unwrap();
        run(any::lock(&mut db, "a")).unwrap_err();
        run(any::try_lock(&mut db, "a")).unwrap_err();
    });
}

#[test]
fn result_of_once_is_stored_or_its_error_is_returned() {
    on_shared(|server| {
        server.sql(tenure_mysql::CREATE_TABLES);
        let pay = |name: &str, receipt: u32| {
            let mut db = begin::<false>(server);
            let work = async |_: &mut Db| Ok::<_, Box<dyn Error>>(receipt);
            let paid = run(any::once(&mut db, name, DAY, work));
            db.0.query_drop("commit").unwrap();
            paid.map(|once| once.value).ok()
        };
        assert_eq!([pay("a", 1), pay("a", 2)], [Some(1), Some(1)]);

        server.sql("delete from tenure_results");
        server.sql("alter table tenure_results add check (until_us = 0)");
        assert_eq!(pay("b", 3), None);
    });
}

/// A wrapper with a lifetime.
struct Lent<'a>(&'a mut Db);

impl any::Statements for Lent<'_> {
    type Error = mysql::Error;

    async fn execute(&mut self, sql: &str) -> mysql::Result<()> {
        self.0.execute(sql).await
    }

    async fn query(&mut self, sql: &str) -> mysql::Result<Option<Vec<u8>>> {
        self.0.query(sql).await
    }
}

/// This is the advice of the reference.
#[test]
fn once_with_a_lent_connection_is_send_if_the_work_is_a_function() {
    async fn pay(_: &mut Lent<'_>) -> anyhow::Result<u32> {
        Ok(7)
    }

    on_shared(|server| {
        server.sql(tenure_mysql::CREATE_TABLES);
        let mut db = begin::<false>(server);
        let task = async move { any::once(&mut Lent(&mut db), "a", DAY, pay).await };
        let paid = std::thread::spawn(|| run(task)).join().unwrap();
        assert_eq!(paid.unwrap().value, 7);
    });
}

/// Without `error_code`, the end of the statement would be an error.
#[test]
fn wrapper_without_error_codes_waits_for_hours_in_one_statement() {
    on_shared(|server| {
        server.sql(tenure_mysql::CREATE_TABLES);
        let limit = limit_of_wait(server, || {
            let mut db = begin_for_locks::<false>(server);
            let lent = Lent(&mut db);
            let lent = any::begin_read_committed(async move |_| Ok::<_, mysql::Error>(lent));
            let options = TransactionLockOptions::new();
            let attempt = run(any::lock_with(&mut run(lent).unwrap(), "a", &options));
            assert!(attempt.succeeded());
        });
        assert_eq!(limit, 9 * 3_600_000);
    });
}
