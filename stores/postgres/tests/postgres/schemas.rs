//! Tests that clients use the same tables, unless their URLs name different schemas.

use std::sync::Barrier;
use std::thread;

use tenure_blocking::Error;
use tenure_support::servers::postgres::{Database, Server, connect};
use tenure_support::wait::LONG;

/// Creates users who each own a schema, as PostgreSQL 15 suggests.
fn add_owners(database: &Database<'_>, users: [&str; 2]) {
    for user in users {
        database.session().run(&format!(
            "create role {user} login; create schema authorization {user}"
        ));
    }
}

#[test]
fn second_set_of_tables_is_created_only_if_the_url_names_a_schema() {
    let database = Server::shared().database();
    add_owners(&database, ["ann", "ben"]);
    let ann = connect(&database.url_of("ann"), "").unwrap();
    let _held = ann.acquire("a").unwrap();
    assert_eq!(ann.store_info().unwrap().fact("schema"), Some("ann"));
    let sees_lock = |parameters| {
        Ok::<_, Error>(
            connect(&database.url_of("ben"), parameters)?
                .inspect("a")?
                .is_some(),
        )
    };

    let error = sees_lock("").unwrap_err().to_string();
    assert!(
        error.contains("in the schema ann") && error.contains("schema=NAME"),
        "{error}"
    );
    assert!(sees_lock("search_path=$user").is_err());
    let error = sees_lock("schema=ann").unwrap_err().to_string();
    assert!(error.contains("grant this user usage"), "{error}");
    let session = database.session();
    assert_eq!(
        session.number("select count(*) from pg_tables where tablename = 'tenure_locks'"),
        1
    );

    session.run("grant usage on schema ann to ben; grant all on all tables in schema ann to ben");
    for parameters in [
        "schema=ann",
        "search_path=none,ANN",
        "currentSchema=ann",
        "options=-csearch_path%3Dann",
    ] {
        assert_eq!(sees_lock(parameters), Ok(true), "{parameters}");
    }
    assert_eq!(sees_lock("schema=ben"), Ok(false));
    // Tables that exist stay in use.
    assert_eq!(sees_lock(""), Ok(false));
}

#[test]
fn only_one_of_two_first_clients_creates_tables() {
    let database = Server::shared().database();
    add_owners(&database, ["cay", "dan"]);
    let start = Barrier::new(2);
    let connected = thread::scope(|scope| {
        let threads = ["cay", "dan"].map(|user| {
            let (url, start) = (database.url_of(user), &start);
            scope.spawn(move || {
                start.wait();
                connect(&url, "").is_ok()
            })
        });
        threads.map(|thread| thread.join().unwrap())
    });
    assert_ne!(connected[0], connected[1]);
}

#[test]
fn name_of_a_schema_stays_text() {
    let database = Server::shared().database();
    database.session().run(r#"create schema "A'b"",c""#);
    let locks = database.connect_with("schema=A'b%22,c").unwrap();
    assert_eq!(
        locks.store_info().unwrap().fact("schema"),
        Some(r#""A'b"",c""#)
    );
}

#[test]
fn store_info_names_other_schemas_with_locks() {
    let database = Server::shared().database();
    let locks = database.connect();
    assert_eq!(locks.store_info().unwrap().fact("other_schemas"), None);
    database
        .session()
        .run("create schema bob; create table bob.tenure_locks ()");
    assert_eq!(
        locks.store_info().unwrap().fact("other_schemas"),
        Some("bob")
    );
}

#[test]
fn upgrade_adds_tables_to_the_schema_that_has_the_locks() {
    let database = Server::shared().database();
    database
        .connect()
        .request("a")
        .lease(10 * LONG)
        .acquire()
        .unwrap()
        .abandon();
    let session = database.session();
    session.run("drop table tenure_holders; create schema authorization current_user");
    assert!(database.connect().inspect("a").unwrap().is_some());
}

#[test]
fn table_for_results_is_added_with_the_schema_and_the_owner_of_the_locks() {
    let database = Server::shared().database();
    let session = database.session();
    session.run("create schema first; create schema second; create schema third");
    drop(database.connect_with("schema=second").unwrap());
    drop(database.connect_with("schema=third").unwrap());
    session.run("drop table second.tenure_results");
    session.run("alter schema second owner to pg_monitor; alter table second.tenure_locks owner to pg_monitor");
    let locks = database
        .connect_with("search_path=first,second,third")
        .unwrap();
    let keep = std::time::Duration::from_hours(1);
    locks
        .once("a", keep, |_| Ok::<_, tenure_blocking::Error>(()))
        .unwrap();
    assert_eq!(
        session.number("select count(*) from second.tenure_results"),
        1
    );
    let owned = "select count(*) from pg_tables where tablename = 'tenure_results' and tableowner = 'pg_monitor'";
    assert_eq!(session.number(owned), 1);
}

/// Supabase has these default privileges.
#[test]
fn new_tables_give_no_rights_to_the_roles_of_a_web_api() {
    let server = Server::start(&[]);
    server
        .database()
        .session()
        .run("create role anon; create role authenticated; create role app");
    for is_created_by_client in [true, false] {
        let database = server.database();
        let admin = database.session();
        admin.run("alter default privileges in schema public grant all on tables to anon, authenticated, app");
        match is_created_by_client {
            true => drop(database.connect().acquire("a").unwrap()),
            false => drop(admin.run(tenure_postgres::CREATE_TABLES)),
        }
        let rights = "select concat(role, ' ', count(*)) from pg_tables, unnest(array['anon', 'authenticated', 'app']) role
            where tablename like 'tenure%' and has_table_privilege(role, tablename, 'select, insert, update, delete') group by role";
        assert_eq!(admin.run(rights), ["app 4"]);
    }
}
