//! `transaction::once` for tenants that each have a schema.

use std::time::Duration;

use tenure_client::Error;
use tenure_postgres::transaction;
use tenure_support::Failure;
use tenure_support::servers::postgres::{Database, Server};
use tokio::runtime::Runtime;
use tokio_postgres::NoTls;

const DAY: Duration = Duration::from_hours(24);

/// Creates the tenants `a`, `b` and `a,b`. Only `public` and `own` have the tables of Tenure.
fn prepare(database: &Database<'_>) {
    let admin = database.session();
    for schema in ["a", "b", r#""a,b""#, "own"] {
        admin.run(&format!("create schema {schema}"));
    }
    for schema in ["own", "public"] {
        admin.run(&format!("set search_path = {schema}"));
        admin.run(tenure_postgres::CREATE_TABLES);
    }
    admin.run("create table payments (path text)");
}

/// Pays with this search path, after `sql` inside the work. Commits even after an error. The
/// receipt is the path of the payer.
fn pay(database: &Database<'_>, name: &str, path: &str, sql: &str) -> Result<String, Failure> {
    Runtime::new().unwrap().block_on(async {
        let (mut client, connection) = tokio_postgres::connect(&database.url(), NoTls).await?;
        tokio::spawn(connection);
        let select = format!("create temporary table t (); set search_path = {path}");
        client.batch_execute(&select).await?;
        let mut open = client.transaction().await?;
        let paid = transaction::once(&mut open, name, DAY, async |open| {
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
    ] {
        assert_eq!(pay(first, first).unwrap(), first);
        let error = pay(first, second).unwrap_err();
        let is_refused = matches!(error.downcast_ref(), Some(Error::Misconfigured(_)));
        assert!(is_refused, "{second}: {error}");
        assert_eq!(pay(first, first).unwrap(), first);
    }
    assert_eq!(pay("public", "own, public").unwrap(), "own, public");
    assert_eq!(
        database.session().number("select count(*) from payments"),
        5
    );
}

#[test]
fn one_tenant_gets_its_result_with_a_longer_path_or_from_a_record_without_a_schema() {
    let database = Server::shared().database();
    prepare(&database);
    let pay = |name, path| pay(&database, name, path, "").unwrap();
    let first = "public, pg_temp";
    assert_eq!(pay("a", first), first);
    for path in [first, "public", "missing, public", "public, b"] {
        assert_eq!(pay("a", path), first);
    }
    let locks = database.connect();
    let old = locks.once("b", DAY, |_| Ok::<_, Error>("old".to_owned()));
    assert_eq!(old.unwrap().value, pay("b", "a, public"));
}

#[test]
fn work_that_selects_another_tenant_is_undone() {
    let database = Server::shared().database();
    prepare(&database);
    for other in ["own", "a, public", "public, a"] {
        let sql = format!("set local search_path = {other}");
        let error = pay(&database, "a", "public", &sql).unwrap_err();
        assert!(format!("{error:?}").contains("must not change the schemas"));
    }
    assert_eq!(
        database.session().number("select count(*) from payments"),
        0
    );
    let there_and_back = "set search_path = a; set search_path = public";
    pay(&database, "a", "public", there_and_back).unwrap();
}
