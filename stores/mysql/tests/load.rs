//! Tests of many clients on one server.

use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLocks, LockOptions};
use tenure_support::servers::mysql::{Server, on_both};
use tenure_support::wait_until;
use tenure_support::{Attempted, assert_in_time};

const LONG: Duration = Duration::from_mins(1);

fn status(server: &Server, name: &str) -> u64 {
    let rows = server.sql(&format!("show global status like '{name}'"));
    rows[0].parse().unwrap()
}

/// Returns how many statements wait in the server for a release.
fn waiting_statements(server: &Server) -> usize {
    let waiting = "select id from information_schema.processlist where state = 'User lock'";
    server.sql(waiting).len()
}

#[test]
fn many_fair_waiters_do_not_harm_the_holder_and_are_all_served() {
    const WAITERS: usize = 300;
    on_both(|server| {
        server.sql("set global max_connections = 500, innodb_flush_log_at_trx_commit = 1");
        let lease = Duration::from_secs(10);
        let options = LockOptions::new().fair().lease(lease).wait(LONG);
        let acquire = || {
            server
                .connect()
                .request("a")
                .options(options.clone())
                .acquire()
        };
        let held = acquire().unwrap();
        let (mut admin, before) = (server.session(), status(server, "Connections"));
        thread::scope(|scope| {
            for _ in 0..WAITERS {
                scope.spawn(|| assert_in_time!(acquire().unwrap().release().unwrap().confirmed));
            }
            wait_until("all wait", || {
                admin.sql("select token from tenure_queue").len() == WAITERS || !held.is_held()
            });
            assert_eq!(held.lost_timeout(lease / 2), None);
            assert_in_time!(held.release().unwrap().confirmed);
        });
        let logins = (status(server, "Connections") - before) as usize;
        println!("{logins} logins");
        assert_in_time!(logins < 5 * WAITERS);
    });
}

#[test]
fn idle_waiter_needs_one_connection_and_few_statements() {
    const WAITERS: usize = 20;
    on_both(|server| {
        let holder = server.connect();
        let held = holder.request("a").lease(10 * LONG).acquire().unwrap();
        let fair = holder
            .request("b")
            .fair()
            .lease(10 * LONG)
            .acquire()
            .unwrap();
        thread::scope(|scope| {
            for _ in 0..WAITERS / 2 {
                let wait = || LockOptions::new().wait(LONG);
                for (name, options) in [("a", wait()), ("b", wait().fair())] {
                    let request = server.connect().request(name).options(options);
                    scope.spawn(|| drop(request.acquire().unwrap()));
                }
            }
            wait_until("all wait", || waiting_statements(server) == WAITERS);
            // A read begins with `do 0` in the same message, which gives the server no work.
            let count = || status(server, "Questions") - status(server, "Com_do");
            let (before, started_at) = (count(), Instant::now());
            assert_eq!(held.lost_timeout(Duration::from_secs(4)), None);
            let statements = count() - before;
            let rate = statements as f64 / started_at.elapsed().as_secs_f64() / WAITERS as f64;
            let connections = status(server, "Threads_connected") as usize;
            drop((held, fair));
            assert_in_time!(rate < 2.5, "{rate:.1} statements a second for each waiter");
            assert!(connections < WAITERS + 5, "{connections} connections");
        });
    });
}

/// While a statement waits for `a`, the waiter's client makes other requests, and later holds a
/// lock for which others wait.
#[test]
fn rule_s9_release_wakes_the_statement_of_the_waiter() {
    on_both(|server| {
        let (ours, theirs) = (server.connect(), server.connect());
        let [first, second] =
            ["a", "b"].map(|name| theirs.request(name).lease(10 * LONG).acquire().unwrap());
        let wait =
            |locks: &BlockingLocks, name| locks.request(name).fair().wait(LONG).acquire().unwrap();
        thread::scope(|scope| {
            let waiting = scope.spawn(|| wait(&ours, "a"));
            wait_until("it waits", || waiting_statements(server) == 1);
            assert!(ours.inspect("b").unwrap().is_some());
            drop(first);
            let held = waiting.join().unwrap();
            let waiting = [
                scope.spawn(|| wait(&ours, "b")),
                scope.spawn(|| wait(&theirs, "a")),
            ];
            wait_until("both wait", || waiting_statements(server) == 2);
            let signal = "select substring_index(substring_index(info, '''', 2), '''', -1) from information_schema.processlist where state = 'User lock'";
            let signals = server.sql(signal);
            assert_in_time!(
                held.release().unwrap().confirmed && second.release().unwrap().confirmed
            );
            for signal in signals {
                assert_eq!(
                    server.sql(&format!("select get_lock('{signal}', 10)")),
                    ["1"]
                );
            }
            waiting
                .into_iter()
                .for_each(|waiter| drop(waiter.join().unwrap()));
        });
    });
}

#[test]
fn many_first_clients_all_get_their_locks() {
    const CLIENTS: usize = 60;
    on_both(|server| {
        server.sql("set global innodb_flush_log_at_trx_commit = 1");
        let (barrier, before) = (&Barrier::new(CLIENTS), status(server, "Com_create_table"));
        thread::scope(|scope| {
            for name in 0..CLIENTS {
                scope.spawn(move || {
                    barrier.wait();
                    let attempt = server.connect().try_acquire(name.to_string());
                    assert!(attempt.succeeded());
                });
            }
        });
        assert_eq!(status(server, "Com_create_table") - before, 5);
    });
}
