//! `transaction::once` for tenants that each have a database.

use std::time::Duration;

use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, TxOpts};
use tenure_client::{Error, TransactionOnceOptions};
use tenure_mysql::transaction;
use tenure_support::Failure;
use tenure_support::servers::mysql::{Server, on_both};
use tokio::runtime::Runtime;

const DAY: Duration = Duration::from_hours(24);

/// Pays as this tenant, after `sql` inside the work. Commits even after an error. The receipt is
/// the name of the payer.
fn pay(server: &Server, name: &str, tenant: &str, sql: &str) -> Result<String, Failure> {
    pay_with(server, name, DAY.into(), tenant, sql)
}

fn pay_with(
    server: &Server,
    name: &str,
    options: TransactionOnceOptions,
    tenant: &str,
    sql: &str,
) -> Result<String, Failure> {
    Runtime::new().unwrap().block_on(async {
        let mut conn = Conn::from_url(server.url_of("root", tenant)).await?;
        let mut open = conn.start_transaction(TxOpts::default()).await?;
        let paid = transaction::once(&mut open, name, options, async |open| {
            open.query_drop(sql).await?;
            open.query_drop("insert into a.payments values (1)").await?;
            Ok::<_, Failure>(tenant.to_owned())
        });
        let paid = paid.await;
        open.commit().await?;
        Ok(paid?.value)
    })
}

fn assert_refused(paid: Result<String, Failure>) {
    let error = paid.unwrap_err();
    let is_refused = matches!(error.downcast_ref(), Some(Error::Misconfigured(_)));
    assert!(is_refused, "{error}");
}

#[test]
fn tenant_never_gets_the_result_of_another_and_work_cannot_select_one() {
    on_both(|server| {
        for tenant in ["a", "b", "shared"] {
            server.sql(&format!("create database {tenant}"));
            server.session_in(tenant).sql(tenure_mysql::CREATE_TABLES);
        }
        server.sql(
            "create table a.payments (id int); drop table shared.tenure_results;
            create view shared.tenure_results as select * from a.tenure_results",
        );
        let pay_as = |tenant| pay(server, "order", tenant, "do 1");
        for tenant in ["a", "b", "a", "b"] {
            assert_eq!(pay_as(tenant).unwrap(), tenant);
        }
        assert_refused(pay_as("shared"));
        assert_eq!(pay(server, "first", "shared", "do 1").unwrap(), "shared");
        assert_refused(pay(server, "first", "a", "do 1"));

        assert_eq!(pay(server, "other", "b", "do 1").unwrap(), "b");
        for name in ["new", "other"] {
            assert_refused(pay(server, name, "a", "use b"));
        }
        assert_eq!(pay(server, "other", "b", "do 1").unwrap(), "b");
        let payments = server.sql("select cast(count(*) as char) from a.payments");
        assert_eq!(payments, ["4"]);
    });
}

#[test]
fn named_tenant_keeps_its_results_in_a_restored_database() {
    on_both(|server| {
        for database in ["a", "restored"] {
            server.sql(&format!("create database {database}"));
            server.session_in(database).sql(tenure_mysql::CREATE_TABLES);
        }
        server.sql("create table a.payments (id int)");
        pay(server, "order", "a", "do 1").unwrap();
        server.sql("insert into restored.tenure_results select * from a.tenure_results");

        assert_refused(pay(server, "order", "restored", "do 1"));
        let options = TransactionOnceOptions::new(DAY).tenant("a");
        assert_eq!(
            pay_with(server, "order", options, "restored", "do 1").unwrap(),
            "a"
        );
    });
}
