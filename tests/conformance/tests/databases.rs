//! Tests of faults that only databases have, on each kind of database.

use std::env;
use std::process::{self, Command};
use std::thread;
use std::time::Duration;

use tenure_blocking::{Attempt, Cause, Config, Error, Locks, open_with};
use tenure_conformance::backends::{Database, InDatabase};
use tokio::runtime::Builder;

/// The timeout for anything that a test expects to happen.
const LONG: Duration = Duration::from_secs(60);

/// After this idle time, a client no longer assumes that its connection is alive.
const IDLE: Duration = Duration::from_millis(1_500);

/// Runs a test on a new server of each kind.
fn on_each_database(test: impl Fn(Database, &InDatabase)) {
    for kind in Database::ALL {
        println!("on {}", kind.name());
        test(kind, &InDatabase::on_own_server(kind).unwrap());
    }
}

fn connect(database: &InDatabase) -> Locks {
    connect_to(&database.url())
}

fn connect_to(url: &str) -> Locks {
    let config = Config::from_url(url).unwrap();
    let open = match url.starts_with("postgres") {
        true => tenure_postgres::open,
        false => tenure_mysql::open,
    };
    let locks = open_with(&config, open).unwrap();
    locks.ready().unwrap();
    locks
}

fn is_acquired(locks: &Locks, name: &str) -> bool {
    let attempt = locks.lock(name).lease(LONG).try_acquire();
    matches!(attempt.unwrap(), Attempt::Acquired(_))
}

#[test]
fn client_works_despite_an_idle_session_timeout() {
    on_each_database(|kind, database| {
        let limit = match kind {
            Database::PostgreSql => "alter system set idle_session_timeout = '1s'",
            _ => "set global wait_timeout = 1",
        };
        database.run(limit).unwrap();
        if kind == Database::PostgreSql {
            database.run("select pg_reload_conf()").unwrap();
        }
        let locks = connect(database);
        assert!(is_acquired(&locks, "a"));
        thread::sleep(2 * IDLE);
        assert!(is_acquired(&locks, "b"));
    });
}

#[test]
fn a_lock_that_is_dropped_at_the_end_of_a_program_is_released() {
    const URL: &str = "TENURE_TEST_URL";
    if let Ok(url) = env::var(URL) {
        let held = connect_to(&url).lock("a").lease(LONG).acquire().unwrap();
        println!("held");
        drop(held);
        process::exit(0);
    }
    on_each_database(|_, database| {
        let this = "a_lock_that_is_dropped_at_the_end_of_a_program_is_released";
        let output = Command::new(env::current_exe().unwrap())
            .args(["--exact", this, "--nocapture"])
            .env(URL, database.url())
            .output()
            .unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("held"));
        assert!(is_acquired(&connect(database), "a"));
    });
}

#[test]
fn idle_session_ended_by_an_administrator_is_replaced() {
    on_each_database(|kind, database| {
        let locks = connect(database);
        assert!(is_acquired(&locks, "a"));
        let others = match kind {
            Database::PostgreSql => {
                "select pg_terminate_backend(pid) from pg_stat_activity
                where datname = current_database() and pid <> pg_backend_pid()"
            }
            _ => "select id from information_schema.processlist where user = 'app'",
        };
        for id in database.run(others).unwrap() {
            if kind != Database::PostgreSql {
                database.run(&format!("kill {id}")).unwrap();
            }
        }
        thread::sleep(IDLE);
        assert!(is_acquired(&locks, "b"));
    });
}

#[test]
fn lock_survives_while_another_transaction_locks_its_row() {
    on_each_database(|_, database| {
        let locks = connect(database);
        let lease = Duration::from_secs(6);
        let held = locks.lock("a").lease(lease).acquire().unwrap();
        assert_eq!(held.lost_timeout(lease / 4), None);
        let lock = "begin; select 1 from tenure_locks for update";
        database.run(lock).unwrap();
        // Its renewal is due in this time.
        assert_eq!(held.lost_timeout(lease / 3), None);
        database.run("commit").unwrap();
        assert_eq!(held.lost_timeout(lease), None);
        assert!(held.release().unwrap().confirmed);
    });
}

#[test]
fn lock_dropped_after_its_runtime_ended_is_still_released() {
    on_each_database(|_, database| {
        let runtime = || Builder::new_multi_thread().enable_all().build().unwrap();
        let first = runtime();
        let config = Config::from_url(&database.url()).unwrap();
        let open = |config: &Config| match database.url().starts_with("postgres") {
            true => tenure_tokio::open_with(config, tenure_postgres::open),
            false => tenure_tokio::open_with(config, tenure_mysql::open),
        };
        let locks = first.block_on(async { open(&config).unwrap() });
        let held = first.block_on(locks.acquire("a")).unwrap();
        drop(first);
        assert!(!held.is_held());
        let refused = runtime().block_on(locks.acquire("b"));
        assert!(matches!(refused, Err(Error::Closed)), "{refused:?}");
        drop(held);
        assert!(is_acquired(&connect(database), "a"));
    });
}

/// The server does not confirm a commit until the standby has it.
#[test]
fn postgresql_grants_no_lock_while_its_synchronous_standby_is_missing() {
    let database = InDatabase::on_own_server(Database::PostgreSql).unwrap();
    let locks = connect_to(&format!("{}?reply_timeout=1s", database.url()));
    let held = locks.lock("held").lease(LONG).acquire().unwrap();
    let wait_for = |standby: &str| {
        let set = format!("alter system set synchronous_standby_names = '{standby}'");
        database.run(&set).unwrap();
        database.run("select pg_reload_conf()").unwrap();
    };
    wait_for("nobody");
    thread::sleep(IDLE);
    let error = locks.try_acquire("a").unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error:?}");
    wait_for("");
    assert!(locks.lock("a").wait(LONG).acquire().is_ok());
    assert!(held.release().unwrap().confirmed);
}

#[test]
fn dropped_tables_end_their_locks_and_are_created_again() {
    on_each_database(|_, database| {
        let locks = connect(database);
        let held = locks.lock("a").lease(LONG).acquire().unwrap();
        database
            .run("drop table tenure_locks, tenure_holders, tenure_queue")
            .unwrap();
        let _ = held.renew_now();
        let lost = held.lost_timeout(LONG).expect("it is gone");
        assert_eq!(lost.cause, Cause::Gone);
        let lock = locks.lock("a").wait(LONG).acquire().unwrap();
        assert!(lock.release().unwrap().confirmed);
    });
}
