//! Tests of requests that wait for a session lock in the server's queue, beside programs that use
//! the server's functions directly.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tenure_client::{Config, Error, Lock, Locks};
use tenure_support::servers::{mysql, postgres};
use tenure_support::{Attempted, ServerVersion};
use tenure_support::{assert_in_time, wait_until};
use tenure_tokio::TokioRuntime;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

use super::LONG;

/// With this, no wait ends by itself during a test.
const KEEPS_PLACE: &str = "&keep_place_for=5m";

/// Executes statements. Returns the single column of the first result.
type Session = Box<dyn FnMut(&str) -> Vec<String> + Send>;

enum Server {
    Postgres(postgres::Server),
    MySql(mysql::Server),
}

/// A server, on which Tenure's clients log in as `app`.
struct Setup {
    runtime: Runtime,
    server: Server,
}

impl Setup {
    fn new(server: Server) -> Setup {
        let runtime = Builder::new_multi_thread().enable_all().build().unwrap();
        let setup = Setup { runtime, server };
        setup.sql(
            "create role app login; alter role app set statement_timeout = 500",
            "create user app@localhost; create database app; grant all on app.* to app@localhost;
             /*M! alter user app@localhost with max_statement_time 0.5 */ /*!80000 set global max_execution_time = 500 */",
        );
        setup
    }

    fn session(&self) -> Session {
        match &self.server {
            Server::Postgres(server) => {
                let session = server.session("tenure", "postgres");
                Box::new(move |sql| session.run(sql))
            }
            Server::MySql(server) => {
                let mut session = server.session();
                Box::new(move |sql| session.sql(sql))
            }
        }
    }

    fn pick<T>(&self, postgres: T, mysql: T) -> T {
        match self.server {
            Server::Postgres(_) => postgres,
            Server::MySql(_) => mysql,
        }
    }

    fn sql(&self, postgres: &str, mysql: &str) -> Vec<String> {
        self.session()(self.pick(postgres, mysql))
    }

    /// Returns the statements that lock and unlock a name.
    fn statements(&self, name: &str) -> [String; 2] {
        let id = tenure_postgres::lock_id(name);
        self.pick(
            ["lock", "unlock"].map(|verb| format!("select pg_advisory_{verb}({id})::text")),
            [
                format!("select /*+ max_execution_time(60000) */ get_lock('{name}', 60)"),
                format!("select release_lock('{name}')"),
            ],
        )
    }

    /// Locks names in a session of another program, until the result is dropped.
    fn hold(&self, names: &[&str]) -> Session {
        let mut session = self.session();
        for name in names {
            session(&self.statements(name)[0]);
        }
        session
    }

    fn connections(&self) -> Vec<String> {
        self.sql(
            "select pid::text from pg_stat_activity where usename = 'app'",
            "select id from information_schema.processlist where user = 'app'",
        )
    }

    fn wait_for_waiters(&self, count: usize) {
        let waiters = self.pick(
            "select pid::text from pg_locks where locktype = 'advisory' and not granted",
            "select id from information_schema.processlist where state = 'User lock'",
        );
        let mut session = self.session();
        wait_until("the queue has its length", || {
            session(waiters).len() == count
        });
    }

    /// Waits until the clients of earlier checks have gone, and connects.
    fn only_client(&self) -> Locks {
        self.only_client_with("")
    }

    fn only_client_with(&self, parameters: &str) -> Locks {
        wait_until("no client is left", || self.connections().is_empty());
        self.client(parameters)
    }

    fn client(&self, parameters: &str) -> Locks {
        let (url, open): (_, fn(_, &_) -> _) = match &self.server {
            Server::Postgres(server) => {
                let folder = server.folder().display();
                let url = format!("postgres://app@/postgres?host={folder}");
                (url, tenure_postgres::open)
            }
            Server::MySql(server) => (server.url_of("app", "app"), tenure_mysql::open),
        };
        let config = Config::from_url(&format!("{url}&mode=session{parameters}")).unwrap();
        let _context = self.runtime.enter();
        let (locks, driver) = open(TokioRuntime::new(), &config).unwrap();
        self.runtime.spawn(driver);
        self.runtime.block_on(locks.ready()).unwrap();
        locks
    }

    fn start_waiting(&self, locks: &Locks, name: &str) -> JoinHandle<Result<Lock, Error>> {
        self.runtime.spawn(locks.lock(name).wait(LONG).acquire())
    }

    fn finish(&self, request: JoinHandle<Result<Lock, Error>>) -> Lock {
        self.runtime.block_on(request).unwrap().unwrap()
    }

    /// Runs `work` while three other programs take turns with a lock, so that it is never free.
    fn beside_a_stream(&self, name: &str, work: impl FnOnce() + Send) {
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            for _ in 0..3 {
                let (mut session, [lock, unlock]) = (self.session(), self.statements(name));
                let is_done = &is_done;
                scope.spawn(move || {
                    while !is_done.load(Ordering::Relaxed) {
                        session(&lock);
                        thread::sleep(Duration::from_millis(1));
                        session(&unlock);
                    }
                });
            }
            let result = scope.spawn(work).join();
            is_done.store(true, Ordering::Relaxed);
            result.unwrap();
        });
    }
}

fn waiter_keeps_its_place_on_its_only_connection(setup: &Setup) {
    let (locks, holder) = (setup.only_client_with(KEEPS_PLACE), setup.hold(&["a"]));
    let connections = setup.connections();
    let timed_out = locks.lock("a").wait(Duration::from_millis(100)).acquire();
    let waited = setup.runtime.block_on(timed_out);
    assert_in_time!(!matches!(waited, Err(Error::Unavailable(_))), "{waited:?}");
    assert_matches!(waited, Err(Error::Taken { .. }));
    setup.wait_for_waiters(0);
    let first = setup.start_waiting(&locks, "a");
    setup.wait_for_waiters(1);
    thread::scope(|scope| {
        let second = scope.spawn(|| setup.hold(&["a"]));
        setup.wait_for_waiters(2);
        // This takes longer than the limit on the time of statements.
        let third = locks.lock("a").wait(Duration::from_millis(700)).acquire();
        assert!(setup.runtime.block_on(third).is_err());
        drop(holder);
        let _lock = setup.finish(first);
        assert!(!second.is_finished());
        assert_eq!(setup.connections(), connections);
    });
}

fn waiter_gets_its_turn_beside_a_stream_of_blocking_clients(setup: &Setup) {
    let locks = setup.only_client();
    setup.beside_a_stream("b", || {
        for _ in 0..50 {
            let lock = setup.finish(setup.start_waiting(&locks, "b"));
            setup.runtime.block_on(lock.release()).unwrap();
        }
    });
}

fn further_waiters_poll_beyond_the_limit_of_connections(setup: &Setup) {
    let names = ["0", "1", "2", "3", "4", "5", "6", "7"];
    let (locks, holder) = (setup.only_client(), setup.hold(&names));
    let held = setup.finish(setup.start_waiting(&locks, "held"));
    let requests = names.map(|name| setup.start_waiting(&locks, name));
    setup.wait_for_waiters(4);
    assert_eq!(setup.connections().len(), 5);
    drop(holder);
    let granted = requests.map(|request| setup.finish(request));
    assert!(held.is_held() && granted.iter().all(|lock| lock.is_held()));
    assert_eq!(setup.connections().len(), 5);
    for lock in granted {
        assert_in_time!(setup.runtime.block_on(lock.release()).unwrap().confirmed);
    }
    drop(setup.hold(&names));
}

fn cancelled_waits_leave_nothing_behind(setup: &Setup) {
    let clients = [setup.only_client_with(KEEPS_PLACE), setup.client("")];
    setup.beside_a_stream("c", || {
        thread::scope(|scope| {
            for (mut random, locks) in (1_u64..).zip(&clients) {
                scope.spawn(move || {
                    for _ in 0..1_000 {
                        random = random
                            .wrapping_mul(6_364_136_223_846_793_005)
                            .wrapping_add(1);
                        let request = setup.start_waiting(locks, "c");
                        thread::sleep(Duration::from_micros((random >> 33) % 5_000));
                        request.abort();
                        drop(setup.runtime.block_on(request).map(Result::unwrap));
                    }
                });
            }
        });
    });
    // The clients are still connected, so their sessions could keep a lock or a place in the queue.
    let holder = setup.hold(&["c"]);
    setup.wait_for_waiters(0);
    wait_until("no session is left over", || {
        setup.connections().len() <= 10
    });
    let request = setup.start_waiting(&clients[0], "c");
    setup.wait_for_waiters(1);
    request.abort();
    setup.wait_for_waiters(0);
    drop(holder);
}

fn waiter_whose_session_is_ended_waits_again(setup: &Setup) {
    let (locks, holder) = (setup.only_client(), setup.hold(&["d"]));
    let request = setup.start_waiting(&locks, "d");
    setup.wait_for_waiters(1);
    let id = &setup.connections()[0];
    setup.sql(
        &format!("select pg_terminate_backend({id})::text"),
        &format!("kill {id}"),
    );
    wait_until("the session has ended", || {
        !setup.connections().contains(id)
    });
    setup.wait_for_waiters(1);
    drop(holder);
    assert!(setup.finish(request).is_held());
}

fn client_works_if_it_may_have_only_one_connection(setup: &Setup) {
    setup.sql(
        "alter role app connection limit 1",
        "alter user app@localhost with max_user_connections 1",
    );
    let (locks, holder) = (setup.only_client_with(KEEPS_PLACE), setup.hold(&["e"]));
    let request = setup.start_waiting(&locks, "e");
    setup.wait_for_waiters(1);
    let attempt = setup.runtime.block_on(locks.try_acquire("free"));
    assert!(attempt.holder().is_none());
    drop(holder);
    assert!(setup.finish(request).is_held());
}

fn check(server: Server) {
    let setup = Setup::new(server);
    waiter_keeps_its_place_on_its_only_connection(&setup);
    waiter_gets_its_turn_beside_a_stream_of_blocking_clients(&setup);
    further_waiters_poll_beyond_the_limit_of_connections(&setup);
    cancelled_waits_leave_nothing_behind(&setup);
    waiter_whose_session_is_ended_waits_again(&setup);
    client_works_if_it_may_have_only_one_connection(&setup);
}

#[test]
fn on_postgres() {
    check(Server::Postgres(postgres::Server::start(&[])));
}

#[test]
fn postgresql_waiter_lets_the_holder_build_indexes_and_logs_no_timeouts() {
    let setup = Setup::new(Server::Postgres(postgres::Server::start(&[])));
    let mut holder = setup.hold(&["migrate"]);
    // A busy machine can end a wait late. The waiter keeps the default of 1 s.
    holder("set deadlock_timeout = '20s'; set statement_timeout = '25s'");
    holder("create table orders (id int)");
    let request = setup.start_waiting(&setup.client(""), "migrate");
    for _ in 0..3 {
        setup.wait_for_waiters(1);
        holder("create index concurrently on orders (id)");
    }
    if let Server::Postgres(server) = &setup.server {
        let log = server.log();
        assert!(!log.contains("lock timeout"), "{log}");
        assert_in_time!(!log.contains("deadlock detected"), "{log}");
    }
    holder("alter role app set deadlock_timeout = 200");
    let hasty = setup.start_waiting(&setup.client(""), "migrate");
    for limit in [500, 100] {
        let waits = format!(
            "select '' from pg_stat_activity where usename = 'app' and query like '%lock_timeout = {limit};%'"
        );
        wait_until("a wait has this limit", || !holder(&waits).is_empty());
    }
    hasty.abort();
    drop((setup.runtime.block_on(hasty), holder));
    assert!(setup.finish(request).is_held());
}

#[test]
fn on_mariadb() {
    check(Server::MySql(mysql::Server::start(ServerVersion::MariaDb)));
}

#[test]
fn on_mysql() {
    check(Server::MySql(mysql::Server::start(ServerVersion::MySql)));
}
