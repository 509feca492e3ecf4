//! `transaction::once` for tenants that each have a schema.

use std::assert_matches;
use std::time::Duration;

use tenure_client::{Error, TransactionOnceOptions};
use tenure_postgres::transaction;
use tenure_support::Failure;
use tenure_support::servers::postgres::{Database, Server};
use tokio::runtime::Runtime;
use tokio_postgres::NoTls;

const DAY: Duration = Duration::from_hours(24);

/// Creates the tenants `a`, `b` and `a,b`, and two schemas that are no tenant's. Only `public` and
/// `own` have the tables of Tenure.
fn prepare(database: &Database<'_>) {
    let admin = database.session();
    for schema in ["a", "b", r#""a,b""#, "own"] {
        admin.run(&format!(
            "create schema {schema}; create view {schema}.orders as select 1"
        ));
    }
    admin.run("create schema empty; create schema extensions");
    admin.run(
        "create table extensions.units (); alter extension plpgsql add table extensions.units",
    );
    for schema in ["own", "public"] {
        admin.run(&format!("set search_path = {schema}"));
        admin.run(tenure_postgres::CREATE_TABLES);
    }
    admin.run("create table payments (path text)");
}

/// Pays with this search path, after `sql` inside the work. Commits even after an error. The
/// receipt is the path of the payer.
fn pay(database: &Database<'_>, name: &str, path: &str, sql: &str) -> Result<String, Failure> {
    pay_with(database, name, DAY.into(), path, sql)
}

fn pay_with(
    database: &Database<'_>,
    name: &str,
    options: TransactionOnceOptions,
    path: &str,
    sql: &str,
) -> Result<String, Failure> {
    Runtime::new().unwrap().block_on(async {
        let (mut client, connection) = tokio_postgres::connect(&database.url(), NoTls).await?;
        tokio::spawn(connection);
        let select = format!("create temporary table t (); set search_path = {path}");
        client.batch_execute(&select).await?;
        let mut open = client.transaction().await?;
        let paid = transaction::once(&mut open, name, options, async |open| {
            open.batch_execute(sql).await?;
            let insert = "insert into public.payments values ($1)";
            open.execute(insert, &[&path]).await?;
            Ok::<_, Failure>(path.to_owned())
        });
        let paid = paid.await;
        open.commit().await?;
        Ok(paid?.value)
    })
}

#[track_caller]
fn assert_refused(paid: Result<String, Failure>) {
    assert_matches!(
        paid.unwrap_err().downcast_ref(),
        Some(Error::Misconfigured(_))
    );
}

#[test]
fn tenant_never_gets_the_result_of_another() {
    let database = Server::shared().database();
    prepare(&database);
    let pay = |name, path| pay(&database, name, path, "");
    for (first, second) in [
        ("a, public", "b, public"),
        ("public, a", "public, b"),
        ("public", "a, public"),
        (r#""a,b", public"#, "a, b, public"),
        ("empty, a, public", "empty, b, public"),
        ("public, b", "public, empty"),
    ] {
        assert_eq!(pay(first, first).unwrap(), first);
        assert_refused(pay(first, second));
        assert_eq!(pay(first, first).unwrap(), first);
    }
    assert_eq!(pay("public", "own, public").unwrap(), "own, public");
    assert_eq!(
        database.session().number("select count(*) from payments"),
        7
    );

    // Without its tables, the schema of a tenant that has left must not pass for an empty one.
    database.session().run("drop schema a cascade");
    assert_refused(pay("a, public", "public"));
}

#[test]
fn one_tenant_gets_its_result_with_another_path_or_from_a_record_without_a_schema() {
    let database = Server::shared().database();
    prepare(&database);
    let pay = |name, path| pay(&database, name, path, "").unwrap();
    let first = "public, pg_temp";
    assert_eq!(pay("a", first), first);
    for path in [
        first,
        "public",
        "missing, public",
        "public, b",
        "empty, public",
        "extensions, public",
        "pg_catalog, public",
    ] {
        assert_eq!(pay("a", path), first);
    }
    let first = r#"empty, "a,b", public"#;
    assert_eq!(pay("c", first), first);
    assert_eq!(pay("c", r#""a,b", extensions, public"#), first);
    let locks = database.connect();
    let old = locks.once("b", DAY, |_| Ok::<_, Error>("old".to_owned()));
    assert_eq!(old.unwrap().value, pay("b", "a, public"));
}

#[test]
fn work_that_selects_another_tenant_is_undone() {
    let database = Server::shared().database();
    prepare(&database);
    for other in ["own", "a, public", "empty, a, public"] {
        let sql = format!("set local search_path = {other}");
        assert_refused(pay(&database, "a", "public", &sql));
    }
    assert_eq!(
        database.session().number("select count(*) from payments"),
        0
    );
    let there_and_back = "set search_path = a; set search_path = public";
    pay(&database, "a", "public", there_and_back).unwrap();
}

#[test]
fn work_may_change_to_any_path_that_would_get_its_result() {
    let database = Server::shared().database();
    prepare(&database);
    for other in ["a, public, b", "empty, a, extensions, public"] {
        let sql = format!("set local search_path = {other}");
        for path in ["a, public", other] {
            assert_eq!(pay(&database, other, path, &sql).unwrap(), "a, public");
        }
    }
    assert_eq!(
        database.session().number("select count(*) from payments"),
        2
    );
}

#[test]
fn named_tenant_keeps_its_results_with_a_new_schema() {
    let database = Server::shared().database();
    prepare(&database);
    let pay_as = |tenant: &str, name, path| {
        let options = TransactionOnceOptions::new(DAY).tenant(tenant);
        pay_with(&database, name, options, path, "")
    };
    pay(&database, "old", "a, public", "").unwrap();
    pay_as("a", "new", "a, public").unwrap();
    database.session().run("alter schema a rename to a2");
    for name in ["old", "new"] {
        assert_refused(pay(&database, name, "a2, public", ""));
        assert_refused(pay_as("b", name, "b, public"));
        assert_eq!(pay_as("a", name, "a2, public").unwrap(), "a, public");
    }
    pay(&database, "unnamed", "empty, public", "").unwrap();
    assert_refused(pay_as("extensions", "unnamed", "extensions, public"));
    assert_refused(pay_as("", "other", "public"));
}
