//! Tests of locks that are stored in a table, on a real server.

use std::assert_matches;
use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLocks, Cause, Config, Error};
use tenure_support::clients::{Waiter, hold};
use tenure_support::servers::postgres::{Database, Server, connect_without_polls};
use tenure_support::wait::LONG;
use tenure_support::wait_until;
use tenure_support::{Attempted, assert_in_time};
use tenure_tokio::TokioRuntime;

const LEASE: Duration = Duration::from_secs(30);

fn database() -> Database<'static> {
    Server::shared().database()
}

fn is_held(locks: &BlockingLocks, name: &str) -> bool {
    locks.try_acquire(name).acquired().is_none()
}

#[test]
fn rule_s14_fences_grow_across_clients_and_respect_fence_above() {
    let database = database();
    let clients = [database.connect(), database.connect()];
    let mut last = 0;
    for round in 0..20 {
        let request = clients[round % 2].request("a").fenced();
        let request = match round % 4 {
            0 => request.fair(),
            _ => request,
        };
        let lock = request.acquire().unwrap();
        let fence = lock.fence().unwrap();
        assert!(fence > last, "{round}");
        last = fence;
        lock.release().unwrap();
        // A lock without a fence does not change the counter.
        clients[round % 2].acquire("a").unwrap().release().unwrap();
    }
    // The fences that follow are ahead of the clock.
    let floor = last + 3_600_000_000;
    let lock = clients[0]
        .request("a")
        .fence_above(floor)
        .acquire()
        .unwrap();
    assert_eq!(lock.fence(), Some(floor + 1));
    lock.release().unwrap();
    for (fair, fence) in [(false, floor + 2), (true, floor + 3)] {
        let request = clients[1].request("a").fenced();
        let request = if fair { request.fair() } else { request };
        let lock = request.acquire().unwrap();
        assert_eq!(lock.fence(), Some(fence));
        lock.release().unwrap();
    }
    let day = 86_400_000_000;
    for fair in [false, true] {
        for floor in [last + 2 * day, u64::MAX] {
            let request = clients[1].request("a").fence_above(floor);
            let request = if fair { request.fair() } else { request };
            let error = request.acquire().unwrap_err();
            assert_matches!(error, Error::Misconfigured(_));
            assert!(!is_held(&clients[0], "a"), "nothing was granted");
        }
    }
}

#[test]
fn rule_s19_dead_waiter_does_not_block_the_queue() {
    let database = database();
    let (ours, theirs) = (database.connect(), database.connect());
    let admin = database.session();
    let held = ours.request("a").fair().lease(LEASE).acquire().unwrap();
    // Insert a dead waiter at the front of the queue. Its entry, or a lock that is handed over to
    // it, expires after 100 ms.
    admin.run(
        "insert into tenure_queue select key, 'dead', 1, (extract(epoch from now()) * 1000000)::bigint + 100000, 100000
         from tenure_locks",
    );
    let waiting = thread::spawn(move || theirs.request("a").fair().acquire().unwrap().release());
    wait_until("it waits", || {
        admin.number("select count(*) from tenure_queue where token <> 'dead'") == 1
    });
    held.release().unwrap();
    waiting.join().unwrap().unwrap();
    assert_eq!(admin.number("select count(*) from tenure_queue"), 0);
}

#[test]
fn operator_can_inspect_list_and_force_release_locks() {
    let database = database();
    let ours = database.connect_with("label=worker-7").unwrap();
    let admin = database.connect_with("label=operator").unwrap();
    let names = ["jobs:1", "jobs:2", "jobs;", "other"];
    let held = names.map(|name| ours.request(name).fenced().acquire().unwrap());
    let seen = admin.inspect("jobs:1").unwrap().unwrap();
    assert_eq!(seen.label.as_deref(), Some("worker-7"));
    let listed = admin.list("jobs:").unwrap().names;
    let listed: Vec<&[u8]> = listed.iter().map(|(name, _)| &**name).collect();
    assert_eq!(listed, [&b"jobs:1"[..], b"jobs:2"]);
    assert_eq!(admin.list("").unwrap().names.len(), 4);
    // The holder learns who forced the release, long before its next renewal.
    let began = Instant::now();
    assert!(admin.force_release("jobs:1").unwrap().is_some());
    let lost = held[0]
        .lost_timeout(LONG)
        .expect("it was released by force");
    assert_in_time!(began.elapsed() < LEASE / 4, "{:?}", began.elapsed());
    assert_eq!(lost.cause, Cause::Forced);
    assert_eq!(lost.by.as_deref(), Some("operator"));
    assert!(admin.force_release("jobs:1").unwrap().is_none());
    assert!(held[1].is_held());
    let token = held[1].token().unwrap();
    assert!(admin.release_by_token("jobs:2", &token).unwrap().is_some());
    assert!(admin.release_by_token("other", &token).unwrap().is_none());
    assert!(held[3].is_held() && is_held(&admin, "other"));
}

#[test]
fn store_info_shows_the_server_settings() {
    let seen = database().connect().store_info().unwrap();
    assert_eq!(seen.fact("fsync"), Some("off"));
    assert_eq!(seen.fact("notifications"), Some("yes"));
    assert!(seen.fact("table_bytes").is_some());
}

#[test]
fn clients_listen_for_releases_only_while_they_wait() {
    let database = Server::shared().database();
    let (ours, theirs) = (database.connect(), database.connect());
    let since = database.server.log().len();
    let count = |what: &str| {
        let statement = format!("statement: {what} tenure_released");
        database.statements(since, &statement)
    };
    ours.acquire("a").unwrap().release().unwrap();
    assert_eq!(count("listen"), 0);
    let held = ours.acquire("a").unwrap();
    let waiting = thread::spawn(move || theirs.acquire("a").unwrap());
    wait_until("the waiter listens", || count("listen") == 1);
    held.release().unwrap();
    let _lock = waiting.join().unwrap();
    wait_until("the client stops listening", || count("unlisten") == 1);
    assert_eq!(count("listen"), 1);
}

#[test]
fn rule_s9_waiter_gets_a_released_lock_without_waiting_for_a_poll() {
    let database = database();
    let ours = database.connect();
    let theirs = connect_without_polls(&database.url());
    for _ in 0..20 {
        let held = hold(&ours, "a");
        let waiter = Waiter::start(theirs.request("a"));
        // The order does not matter, but most waiters should have been refused.
        thread::sleep(Duration::from_millis(15));
        held.release().unwrap();
        drop(waiter.woken());
    }
}

#[test]
fn a_thousand_locks_of_one_client_are_renewed_by_one_statement() {
    let database = database();
    let locks = database.connect();
    let admin = database.session();
    // Long enough that no regular renewal is due, even on a slow machine.
    let hold = |at| locks.request(format!("{at}")).lease(20 * LEASE).acquire();
    let held: Vec<_> = (0..1_000).map(|at| hold(at).unwrap()).collect();
    let marked = "update tenure_locks set note_until_us = until_us";
    admin.run(marked);
    // After a reconnect every lock is renewed at once.
    let log = database.server.log().len();
    database.cut_connections(&admin);
    wait_until("all are renewed", || {
        admin.number("select count(*) from tenure_locks where until_us > note_until_us") == 1_000
    });
    assert!(held.iter().all(|lock| lock.is_held()));
    let renewals = database.statements(log, "execute tenure_");
    // The first renewals may be sent before the others are due.
    assert_in_time!((1..=6).contains(&renewals), "{renewals} statements");
}

#[test]
fn simultaneous_requests_are_batched_into_few_statements() {
    let database = database();
    let (others, program) = (database.connect(), database.session());
    let theirs = others.acquire("7").unwrap();
    drop(others.request("stuck").fenced().acquire().unwrap());
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().unwrap();
    let entered = runtime.enter();
    let config = Config::from_url(&database.url()).unwrap();
    let (locks, driver) = tenure_postgres::open(TokioRuntime::new(), &config).unwrap();
    tokio::spawn(driver);
    runtime.block_on(locks.ready()).unwrap();
    let log = database.server.log().len();
    // While this request is blocked, the others collect into a batch.
    program.run("begin; select * from tenure_locks where key = 'lock:stuck' for update");
    let stuck = tokio::spawn(locks.acquire("stuck"));
    runtime.block_on(tokio::task::yield_now());
    wait_until("it waits", || {
        program.number("select count(*) from pg_locks where not granted and pg_backend_pid() = any(pg_blocking_pids(pid))") > 0
    });
    let tasks = (0..300).map(|name| tokio::spawn(locks.acquire(format!("{name}"))));
    let tasks: Vec<_> = tasks.collect();
    // The runtime has one thread, so all requests have started after this yield.
    runtime.block_on(tokio::task::yield_now());
    program.run("commit");
    theirs.release().unwrap();
    for task in tasks.into_iter().chain([stuck]) {
        let lock = runtime.block_on(task).unwrap().unwrap();
        assert_in_time!(runtime.block_on(lock.release()).unwrap().confirmed);
    }
    // The test releases the locks one by one.
    let statements = database.statements(log, "execute tenure_") - 301;
    assert_in_time!(statements < 100, "{statements} statements for 301 locks");
    assert!(others.list("").unwrap().names.is_empty());
    drop(entered);
}

#[test]
fn rule_s13_names_of_any_bytes_and_length_do_not_collide() {
    let database = database();
    let locks = database.connect();
    let long = [0xff; 1_024];
    let names: [&[u8]; 7] = [b"a", b"A", b"a ", b"\0", b"\xff\xfe", b"'; --", &long];
    for fair in [false, true] {
        let held: Vec<_> = names
            .iter()
            .map(|name| {
                let request = locks.request(name).fenced();
                let request = if fair { request.fair() } else { request };
                request.acquire().unwrap()
            })
            .collect();
        assert_eq!(locks.list("").unwrap().names.len(), names.len());
        assert_eq!(locks.list(b"\xff").unwrap().names.len(), 2);
        assert!(held.iter().all(|lock| lock.is_held()));
        for lock in held {
            assert_in_time!(lock.release().unwrap().confirmed);
        }
    }
}
