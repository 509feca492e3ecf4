//! Tests that the client survives server faults, or reports them with advice on what to do.

use std::assert_matches;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLocks, Cause, Config, Error, open_with};
use tenure_client::engine::Engine as _;
use tenure_support::assert_in_time;
use tenure_support::clients::assert_denied_requests_fail_alone;
use tenure_support::servers::postgres::{Database, Server, connect};
use tenure_support::wait::LONG;
use tenure_support::{Proxy, free_address, wait_until};

const LEASE: Duration = Duration::from_secs(6);

const FAST_RECONNECT: &str = "max_reconnect_delay=200ms";

fn spawn_waiter(
    locks: &BlockingLocks,
    name: &'static str,
) -> thread::JoinHandle<Result<bool, Error>> {
    let locks = locks.clone();
    thread::spawn(move || {
        let lock = locks.request(name).wait(LONG).acquire()?;
        Ok(lock.release()?.confirmed)
    })
}

fn assert_error(error: &Error, is_retryable: bool, expected: &str) {
    let text = error.to_string();
    assert!(text.contains(expected), "{text}");
    assert_eq!(error.is_retryable(), is_retryable, "{text}");
}

#[test]
fn rule_s7_lock_survives_a_server_that_is_killed_and_restarted() {
    let server = Server::start(&[]);
    let database = server.database();
    let url = database.url();
    let locks = connect(&url, FAST_RECONNECT).unwrap();
    let held = locks.request("a").lease(LONG).acquire().unwrap();
    server.kill();
    let error = locks.try_acquire("b").unwrap_err();
    assert_matches!(error, Error::Unavailable(_));
    assert_error(&error, true, "that the server is running");
    let waiting = spawn_waiter(&locks, "b");
    server.restart();
    assert_in_time!(waiting.join().unwrap().unwrap());
    held.renew_now().unwrap();
    assert_in_time!(held.release().unwrap().confirmed);
    // If the server stays down, the lock is lost.
    let held = locks
        .request("a")
        .lease(Duration::from_secs(1))
        .acquire()
        .unwrap();
    server.kill();
    let lost = held.lost_timeout(LONG).expect("nothing renews it");
    assert_matches!(lost.cause, Cause::Expired { .. }, "{lost}");
    server.restart();
}

#[test]
fn rule_s7_lock_survives_a_server_that_is_frozen_for_a_short_time() {
    let server = Server::start(&[]);
    let database = server.database();
    let limited = "max_reconnect_delay=200ms&reply_timeout=300ms";
    let (locks, others) = (database.connect_with(limited).unwrap(), database.connect());
    let held = locks.request("a").lease(LEASE).acquire().unwrap();
    server.freeze(true);
    let error = locks.try_acquire("b").unwrap_err();
    assert_error(&error, true, "no reply within");
    let (b, c) = (spawn_waiter(&locks, "b"), spawn_waiter(&others, "c"));
    thread::sleep(Duration::from_millis(500));
    server.freeze(false);
    assert_in_time!(b.join().unwrap().unwrap() && c.join().unwrap().unwrap());
    held.renew_now().unwrap();
    assert_in_time!(held.release().unwrap().confirmed);
    // The attempts that timed out leave no lock behind.
    wait_until("all is free", || locks.list("").unwrap().names.is_empty());
}

#[test]
fn rule_s1_lock_is_lost_when_the_server_is_frozen_for_longer_than_the_lease() {
    let server = Server::start(&[]);
    let database = server.database();
    let locks = database.connect();
    let lease = Duration::from_secs(1);
    let began = Instant::now();
    let held = locks.request("a").lease(lease).acquire().unwrap();
    server.freeze(true);
    let lost = held.lost_timeout(LONG).expect("nothing renews it");
    assert_matches!(lost.cause, Cause::Expired { .. }, "{lost}");
    assert!(!held.is_held() && began.elapsed() >= lease / 2);
    server.freeze(false);
    drop(held);
    assert!(
        spawn_waiter(&database.connect(), "a")
            .join()
            .unwrap()
            .unwrap()
    );
}

#[test]
fn rule_s7_client_reconnects_immediately_after_its_connections_are_cut() {
    let database = Server::shared().database();
    let locks = database.connect();
    let admin = database.session();
    let held = locks.request("a").lease(LONG).acquire().unwrap();
    let theirs = database
        .connect()
        .request("b")
        .lease(LONG)
        .acquire()
        .unwrap();
    let waiting = spawn_waiter(&locks, "b");
    let until = || admin.number("select until_us from tenure_locks where key = 'lock:a'");
    for _ in 0..3 {
        let before = until();
        database.cut_connections(&admin);
        // Long before a renewal would be due.
        wait_until("it is renewed", || until() > before);
    }
    assert!(held.is_held() && !waiting.is_finished());
    theirs.release().unwrap();
    assert_in_time!(waiting.join().unwrap().unwrap());
}

#[test]
fn rule_s5_attempt_interrupted_by_a_lost_connection_is_retried() {
    let database = Server::shared().database();
    let (locks, admin, program) = (database.connect(), database.session(), database.session());
    drop(locks.request("a").fenced().acquire().unwrap());
    program.run("begin; select * from tenure_locks for update");
    let waiting = spawn_waiter(&locks, "a");
    let blocked =
        "from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'";
    wait_until("the attempt waits for the row", || {
        admin.number(&format!("select count(*) {blocked}")) > 0
    });
    admin.run(&format!("select pg_terminate_backend(pid) {blocked}"));
    program.run("commit");
    assert_in_time!(waiting.join().unwrap().unwrap());
    assert!(locks.list("").unwrap().names.is_empty());
}

#[test]
fn rule_s10_row_locked_by_another_program_does_not_delay_other_locks() {
    let database = Server::shared().database();
    let (locks, program) = (database.connect(), database.session());
    drop(locks.request("a").fenced().acquire().unwrap());
    let held = locks
        .request("b")
        .lease(Duration::from_secs(4))
        .acquire()
        .unwrap();
    let stuck = locks.request("c").lease(LONG).acquire().unwrap();
    program.run("begin; select * from tenure_locks where key <> 'lock:b' for update");
    for fair in [false, true] {
        let request = locks.request("a");
        let request = if fair { request.fair() } else { request };
        let error = request.try_acquire().unwrap_err();
        assert_matches!(error, Error::Unavailable(_));
        assert_error(&error, true, "end the transaction");
    }
    let error = stuck.renew_now().unwrap_err();
    assert_error(&error, true, "end the transaction");
    // A renewal of `b` is due in this time. It must succeed even in one batch with the blocked
    // lock.
    assert_eq!(held.lost_timeout(Duration::from_secs(4)), None);
    let waiting = spawn_waiter(&locks, "a");
    program.run("commit");
    assert_in_time!(waiting.join().unwrap().unwrap());
    stuck.renew_now().unwrap();
    assert!(held.is_held());
}

#[test]
fn rule_s10_client_waits_until_a_read_only_server_accepts_writes() {
    let server = Server::start(&["wal_level=replica"]);
    let database = server.database();
    let locks = database.connect_with(FAST_RECONNECT).unwrap();
    let admin = database.session();
    let held = locks.request("a").lease(LONG).acquire().unwrap();
    let set = |to: &str| {
        admin.run(&format!(
            "alter system set default_transaction_read_only = {to}"
        ));
        admin.run("select pg_reload_conf()");
        wait_until("it is set", || {
            database.session().run("show default_transaction_read_only") == [to]
        });
    };
    set("on");
    // An existing session may not have the new setting yet.
    let mut refused = None;
    wait_until("it is refused", || {
        refused = locks.try_acquire("b").err();
        refused.is_some()
    });
    assert_error(&refused.unwrap(), true, "connect to the primary");
    let error = database.connect_with(FAST_RECONNECT).unwrap_err();
    assert_error(&error, true, "connect to the primary");
    let b = spawn_waiter(&locks, "b");
    admin.run("set transaction_read_only = off");
    set("off");
    assert_in_time!(b.join().unwrap().unwrap());
    held.renew_now().unwrap();

    let standby = server.start_standby();
    let url = Database {
        server: &standby,
        name: database.name.clone(),
    };
    let error = url.connect_with(FAST_RECONNECT).unwrap_err();
    assert_error(&error, true, "connect to the primary");
    assert_matches!(error, Error::Unavailable(_));
}

#[test]
fn rule_s10_error_for_missing_privileges_says_what_to_do() {
    let database = Server::shared().database();
    let admin = database.session();
    admin.run(
        "do $$ begin
          create role stranger login;
          create role secret login password 'right';
        exception when duplicate_object then end $$",
    );
    // Before version 15 everybody may create tables there.
    admin.run("revoke create on schema public from public");
    let denied = |url: &str, expected: &str| {
        let parameters = format!("{FAST_RECONNECT}&reply_timeout=30s");
        let tried = connect(url, &parameters).and_then(|locks| locks.acquire("a").map(drop));
        let error = tried.unwrap_err();
        assert_matches!(error, Error::Denied(_));
        assert_error(&error, false, expected);
        assert!(!error.to_string().contains("wr0ng"), "{error}");
    };
    let stranger = database.url_of("stranger");
    denied(&stranger, "CREATE_TABLES");
    admin.run(tenure_postgres::CREATE_TABLES);
    denied(&stranger, "grant this user select, insert");
    admin.run("grant select, insert, update, delete on tenure_locks, tenure_holders, tenure_queue to stranger");
    let locks = connect(&stranger, FAST_RECONNECT).unwrap();
    for fair in [false, true] {
        let request = locks.request("a").fenced();
        let request = if fair { request.fair() } else { request };
        request.acquire().unwrap().release().unwrap();
    }
    denied(
        &database.url_of("secret:wr0ng"),
        "check the user and the password",
    );
    denied(&database.url_of("secret"), "add the password to the URL");
    denied(
        &database.url_of("nobody"),
        "check the user and the password",
    );
}

#[test]
fn rule_s10_error_for_a_wrong_address_says_what_to_check() {
    let server = Server::shared();
    let misconfigured = |url: &str, expected: &str| {
        let error = connect(url, FAST_RECONNECT).unwrap_err();
        assert_matches!(error, Error::Misconfigured(_));
        assert_error(&error, false, expected);
    };
    let missing = Database {
        server,
        name: "missing".to_owned(),
    };
    misconfigured(&missing.url(), "check the name of the database");
    misconfigured("redis://localhost", "no PostgreSQL database");
    let error = connect("postgres://me@127.0.0.1:1/there", FAST_RECONNECT).unwrap_err();
    assert_matches!(error, Error::Unavailable(_));
    assert_error(&error, true, "check the host and the port");
}

/// A runtime may drop the driver while the server is unreachable. The driver then connects once
/// more to release its locks.
#[test]
fn failed_connection_attempt_is_safe_inside_a_tokio_runtime() {
    let config = Config::from_url("postgres://me@127.0.0.1:1/there").unwrap();
    let mut engine = tenure_postgres::internal::engine(&config).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let error = runtime.block_on(async { engine.open(LONG).unwrap_err() });
    assert!(
        error.to_string().contains("check the host and the port"),
        "{error:?}"
    );
}

#[test]
fn locks_work_with_the_serializable_isolation_level() {
    let database = Server::shared().database();
    database.session().run(&format!(
        "alter database {} set default_transaction_isolation = 'serializable'",
        database.name
    ));
    let clients: Vec<BlockingLocks> = (0..6).map(|_| database.connect()).collect();
    thread::scope(|scope| {
        for (at, locks) in clients.iter().enumerate() {
            scope.spawn(move || {
                for _ in 0..30 {
                    let request = locks.request("a").fenced();
                    let request = if at % 3 == 0 { request.fair() } else { request };
                    request.acquire().unwrap().release().unwrap();
                }
            });
        }
    });
}

/// Connects a client whose waiters depend on notifications.
fn connect_without_polling(database: &Database<'_>) -> BlockingLocks {
    let config = Config::from_url(&database.url()).unwrap();
    open_with(
        &config.max_poll_interval(Duration::MAX),
        tenure_postgres::open,
    )
    .unwrap()
}

/// Waits until the client has subscribed to releases and its next attempt was refused.
fn wait_until_subscribed(server: &Server, locks: &BlockingLocks) {
    wait_until("the client subscribes", || {
        server.log().contains("listen tenure_released")
    });
    // The client executes this query after the attempt.
    locks.inspect("a").unwrap();
}

#[test]
fn rule_s9_client_that_loses_the_race_for_a_free_lock_subscribes_to_releases() {
    let server = Server::start(&["log_statement=all"]);
    let database = server.database();
    let (locks, winner) = (connect_without_polling(&database), database.session());
    locks.acquire("a").unwrap().release().unwrap();
    winner.run("begin; update tenure_locks set token = 'winner', until_us = 9e15");
    let waiting = spawn_waiter(&locks, "a");
    let blocked = "select count(*) from pg_locks where not granted";
    wait_until("the attempt is blocked", || winner.number(blocked) > 0);
    winner.run("commit");
    let committed_at = Instant::now();
    wait_until_subscribed(&server, &locks);
    assert_in_time!(committed_at.elapsed() < LONG / 2);
    locks.force_release("a").unwrap();
    assert_in_time!(waiting.join().unwrap().unwrap());
}

#[test]
fn rule_s9_waiter_is_notified_of_a_release_during_the_minimum_hold_time() {
    let server = Server::start(&["log_statement=all"]);
    let database = server.database();
    let (ours, theirs) = (database.connect(), connect_without_polling(&database));
    let request = ours.request("a").lease(10 * LONG);
    let held = request.min_hold(Duration::from_secs(2)).acquire().unwrap();
    let waiting = spawn_waiter(&theirs, "a");
    wait_until_subscribed(&server, &theirs);
    held.release().unwrap();
    let released_at = Instant::now();
    assert_in_time!(waiting.join().unwrap().unwrap());
    assert_in_time!(released_at.elapsed() < LONG / 2);
}

#[test]
fn waiter_subscribes_to_releases_again_after_a_reconnect() {
    let server = Server::start(&["log_statement=all"]);
    let database = server.database();
    let (ours, theirs) = (database.connect(), connect_without_polling(&database));
    let held = ours.request("a").lease(10 * LONG).acquire().unwrap();
    let waiting = spawn_waiter(&theirs, "a");
    wait_until_subscribed(&server, &theirs);
    database.cut_connections(&database.session());
    wait_until("the client subscribes again", || {
        server.log().matches(": listen tenure_released").count() == 2
    });
    // The client executes this query after the attempt.
    theirs.inspect("a").unwrap();
    held.release().unwrap();
    let released_at = Instant::now();
    assert_in_time!(waiting.join().unwrap().unwrap());
    assert_in_time!(released_at.elapsed() < LONG / 4);
}

#[test]
fn tls_settings_outside_the_url_are_refused() {
    let config = Config::from_url("postgres://me@127.0.0.1:1/there").unwrap();
    let error = open_with(
        &config.tls(tenure_client::Tls::new()),
        tenure_postgres::open,
    )
    .unwrap_err();
    assert_error(&error, false, "add tls=verify-full");
}

/// The steps are those of a script from `pg_dump --clean`.
#[test]
fn client_survives_a_restore_and_does_not_disturb_it() {
    let database = Server::shared().database();
    let admin = database.session();
    let grant = "grant all on tenure_locks, tenure_holders, tenure_queue to restored";
    admin.run(tenure_postgres::CREATE_TABLES);
    admin.run(&format!(
        "create role restored login; grant create on schema public to restored; {grant}"
    ));
    let locks = connect(&database.url_of("restored"), FAST_RECONNECT).unwrap();
    let held = locks.request("a").lease(10 * LONG).acquire().unwrap();
    let waiting = spawn_waiter(&locks, "a");
    admin.run("create table dump as table tenure_locks");
    for (step, expected) in [
        ("alter table tenure_locks drop constraint tenure_locks_pkey", "restore"),
        ("drop table tenure_queue, tenure_locks, tenure_holders", "they are missing"),
        (
            "create table tenure_locks (like dump); insert into tenure_locks table dump;
            alter table tenure_locks alter slot set default 0, alter until_us set default 0, alter fence set default 0,
              alter note_until_us set default 0",
            "they are missing",
        ),
        (
            &format!("alter table tenure_locks add primary key (key, slot); {}", tenure_postgres::CREATE_TABLES),
            "permission denied",
        ),
    ] {
        admin.run(step);
        wait_until(step, || {
            let error = locks.try_acquire("b").unwrap_err();
            assert!(error.is_retryable(), "{step}: {error}");
            error.to_string().contains(expected)
        });
    }
    admin.run(grant);
    assert_in_time!(spawn_waiter(&locks, "b").join().unwrap().unwrap());
    assert_in_time!(held.release().unwrap().confirmed);
    assert_in_time!(waiting.join().unwrap().unwrap());
}

#[test]
fn new_client_creates_no_tables_while_pg_restore_runs() {
    let database = Server::shared().database();
    let restore = database.session();
    restore.run("set application_name = pg_restore");
    assert_error(&database.connect_with("").unwrap_err(), true, "restore");
    restore.run("reset application_name");
    database.connect();
}

#[test]
fn denied_request_fails_no_other() {
    let database = Server::shared().database();
    let admin = database.connect();
    let grant = "create role plain_only login; grant all on tenure_locks to plain_only; grant select on tenure_holders to plain_only";
    database.session().run(grant);
    let locks = connect(&database.url_of("plain_only"), "reply_timeout=30s").unwrap();
    assert_denied_requests_fail_alone(&locks, &admin);
}

#[test]
fn database_that_is_dropped_and_created_again_is_an_outage() {
    let database = Server::shared().database();
    let locks = database.connect_with(FAST_RECONNECT).unwrap();
    let admin = database.server.session("tenure", "postgres");
    admin.run(&format!("drop database {} with (force)", database.name));
    wait_until("the error names the database", || {
        let error = locks.try_acquire("a").unwrap_err();
        assert!(error.is_retryable(), "{error}");
        error.to_string().contains("does not exist")
    });

    let waiting = spawn_waiter(&locks, "a");
    admin.run(&format!("create database {}", database.name));
    assert_in_time!(waiting.join().unwrap().unwrap());
}

/// A proxy changes a word of each message, because a translation needs an installed locale.
#[test]
fn advice_does_not_depend_on_the_language_of_the_server() {
    let address = free_address();
    let server = Server::start(&[
        "listen_addresses=127.0.0.1",
        &format!("port={}", address.port()),
    ]);
    server.session("tenure", "postgres").run(
        "create user limited connection limit 0; create user stranger;
        revoke connect on database postgres from public",
    );
    let proxy = Proxy::start(address).unwrap();
    proxy.filter(|| {
        Arc::new(|_, bytes| {
            if let Some(at) = bytes.windows(5).position(|word| word == b" for ") {
                bytes[at + 2] = b'u';
            }
        })
    });

    for (user, advice) in [
        ("limited", "connection limit"),
        ("stranger", "connect on the database"),
    ] {
        let url = format!("postgres://{user}@{}/postgres", proxy.addr());
        let text = connect(&url, "connect_timeout=30s")
            .unwrap_err()
            .to_string();
        assert!(text.contains(" fur ") && text.contains(advice), "{text}");
    }
}
