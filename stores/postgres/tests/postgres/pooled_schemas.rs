//! Tests that locks stay in their schema, while an application sets its own search path in the
//! session that it shares with them.

use std::assert_matches;

use tenure_blocking::{BlockingLocks, Error};
use tenure_support::Attempted;
use tenure_support::clients::{ENDLESS, Waiter};
use tenure_support::servers::postgres::{Database, Server, Session, connect};
use tenure_support::wait_until;

use crate::pooler::Pooler;

/// The tenant `copied` has Tenure's tables, as `public` has. The tenant `empty` has none.
fn with_tenants() -> (Database<'static>, Pooler) {
    let database = Server::shared().database();
    database
        .session()
        .run("create schema copied; create schema empty");
    for parameters in ["", "schema=copied"] {
        drop(database.connect_with(parameters).unwrap());
    }
    let pooler = Pooler::with_one_session(&database);
    (database, pooler)
}

fn set_path(pooler: &Pooler, path: &str) {
    Session::open(&pooler.url).run(&format!("set search_path = {path}"));
}

fn schema_of(locks: &BlockingLocks) -> String {
    locks
        .store_info()
        .unwrap()
        .fact("schema")
        .unwrap()
        .to_owned()
}

#[test]
fn path_of_the_application_moves_no_lock_waiter_or_result() {
    for (parameters, path) in [
        ("", "copied, public"),
        ("schema=public", "copied"),
        ("", "empty"),
    ] {
        let (database, pooler) = with_tenants();
        let [ours, theirs] = [(); 2].map(|()| connect(&pooler.url, parameters).unwrap());
        let once = |value| ours.once("paid", ENDLESS, |_| Ok::<u32, Error>(value));
        once(1).unwrap();
        let held = ours.request("a").lease(ENDLESS).acquire().unwrap();
        set_path(&pooler, path);

        assert!(!theirs.try_acquire("a").succeeded(), "{path}");
        held.renew_now().unwrap();
        assert_eq!(once(2).unwrap().value, 1);
        assert_eq!(theirs.list("").unwrap().names.len(), 1);

        // A poll in another schema would report a free lock, and be followed by an attempt.
        let since = database.server.log().len();
        let waiter = Waiter::start(theirs.request("a"));
        let polls = || database.statements(since, "select 1 from tenure_locks");
        wait_until("the waiter polls", || polls() >= 5);
        held.release().unwrap();
        drop(waiter.woken());
        assert_eq!(database.statements(since, "ERROR"), 0);

        // The client also keeps its schema when it connects again.
        database.cut_connections(&database.session());
        set_path(&pooler, path);
        wait_until("it has connected", || ours.store_info().is_ok());
        assert_eq!(schema_of(&ours), "public");
        assert_eq!(Session::open(&pooler.url).run("show search_path"), [path]);
    }
}

#[test]
fn url_selects_the_schema_and_leaves_the_path_of_the_application() {
    let (database, pooler) = with_tenants();
    database.session().run(r#"create schema "A'b"",c""#);
    set_path(&pooler, "empty");
    for parameters in [
        "schema=copied",
        "search_path=none,COPIED",
        "schema=A'b%22,c",
    ] {
        let pooled = connect(&pooler.url, parameters).unwrap();
        let _held = pooled.acquire("a").unwrap();
        let direct = database.connect_with(parameters).unwrap();
        assert!(!direct.try_acquire("a").succeeded(), "{parameters}");
        assert!(database.connect().try_acquire("a").succeeded());
    }
    assert_eq!(
        Session::open(&pooler.url).run("show search_path"),
        ["empty"]
    );
    let error = connect(&pooler.url, "schema=none").unwrap_err();
    assert!(error.to_string().contains("schema that exists"), "{error}");
}

#[test]
fn first_login_without_a_schema_takes_the_only_locks_that_it_finds() {
    let (database, pooler) = with_tenants();
    for path in ["empty", "empty, public"] {
        set_path(&pooler, path);
        assert_eq!(schema_of(&connect(&pooler.url, "").unwrap()), "public");
    }

    set_path(&pooler, "copied, public");
    for change in ["select 1", "alter schema public rename to other"] {
        database.session().run(change);
        let error = connect(&pooler.url, "").unwrap_err();
        assert_matches!(error, Error::Misconfigured(_));
        assert!(error.to_string().contains("schema=NAME"), "{error}");
    }

    // PgBouncer's `connect_query` selects a schema in this way.
    database.session().run("drop schema other cascade");
    assert_eq!(schema_of(&connect(&pooler.url, "").unwrap()), "copied");
}

#[test]
fn direct_connection_does_not_select_its_schema_again() {
    let (database, _pooler) = with_tenants();
    let locks = database.connect_with("schema=copied").unwrap();
    let since = database.server.log().len();
    locks.acquire("a").unwrap().release().unwrap();
    assert!(database.statements(since, "execute tenure_") > 0);
    assert_eq!(database.statements(since, "search_path"), 0);
}
