//! Tests of faults that only databases have, on each kind of database.

#[path = "databases/dropped_calls.rs"]
mod dropped_calls;
#[path = "databases/dropped_in_pools.rs"]
mod dropped_in_pools;
#[path = "databases/dropped_verbs.rs"]
mod dropped_verbs;
#[path = "databases/load.rs"]
mod load;
#[path = "databases/lost_replies.rs"]
mod lost_replies;
#[path = "databases/next_request.rs"]
mod next_request;
#[cfg(feature = "sqlx")]
#[path = "databases/payments.rs"]
mod payments;
#[path = "databases/result_batches.rs"]
mod result_batches;
#[path = "databases/results.rs"]
mod results;
#[path = "databases/session_faults.rs"]
mod session_faults;
#[path = "databases/session_waits.rs"]
mod session_waits;
#[path = "databases/transactions.rs"]
mod transactions;

use std::assert_matches;
use std::env;
use std::process::{self, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLocks, Cause, Config, Error, Event, Observer, open_with};
use tenure_conformance::backends::{Database, InDatabase};
use tenure_support::{Attempted, Cut, Proxy, Side, assert_in_time, eventually};
use tokio::runtime::Builder;

/// The timeout for anything that a test expects to happen.
const LONG: Duration = Duration::from_mins(1);

/// After this idle time, a client no longer assumes that its connection is alive.
const IDLE: Duration = Duration::from_millis(1_500);

/// For this long, a client does not create tables again that have vanished.
const TIME_FOR_A_RESTORE: Duration = Duration::from_secs(10);

/// Runs a test on a new server of each kind.
fn on_each_database(test: impl Fn(Database, &InDatabase)) {
    for kind in Database::ALL {
        println!("on {}", kind.name());
        test(kind, &InDatabase::on_own_server(kind).unwrap());
    }
}

fn connect(database: &InDatabase) -> BlockingLocks {
    connect_to(&database.url())
}

fn connect_to(url: &str) -> BlockingLocks {
    connect_with(url, |config| config)
}

fn connect_with(url: &str, configure: impl FnOnce(Config) -> Config) -> BlockingLocks {
    let config = configure(Config::from_url(url).unwrap());
    let open = match url.starts_with("postgres") {
        true => tenure_postgres::open,
        false => tenure_mysql::open,
    };
    let locks = open_with(&config, open).unwrap();
    locks.ready().unwrap();
    locks
}

fn is_acquired(locks: &BlockingLocks, name: &str) -> bool {
    let attempt = locks.request(name).lease(LONG).try_acquire();
    attempt.succeeded()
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
        let held = connect_to(&url).request("a").lease(LONG).acquire().unwrap();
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
        let held = locks.request("a").lease(lease).acquire().unwrap();
        assert_eq!(held.lost_timeout(lease / 4), None);
        let lock = "begin; select 1 from tenure_locks for update";
        database.run(lock).unwrap();
        // Its renewal is due in this time.
        assert_eq!(held.lost_timeout(lease / 3), None);
        database.run("commit").unwrap();
        assert_eq!(held.lost_timeout(lease), None);
        assert_in_time!(held.release().unwrap().confirmed);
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
        assert_matches!(refused, Err(Error::Closed));
        drop(held);
        assert!(is_acquired(&connect(database), "a"));
    });
}

/// The server does not confirm a commit until the standby has it.
#[test]
fn postgresql_grants_no_lock_while_its_synchronous_standby_is_missing() {
    let database = InDatabase::on_own_server(Database::PostgreSql).unwrap();
    let locks = connect_to(&format!("{}?reply_timeout=2s", database.url()));
    let held = locks.request("held").lease(LONG).acquire().unwrap();
    let wait_for = |standby: &str| {
        let set = format!("alter system set synchronous_standby_names = '{standby}'");
        database.run(&set).unwrap();
        database.run("select pg_reload_conf()").unwrap();
    };
    wait_for("nobody");
    thread::sleep(IDLE);
    let error = locks.try_acquire("a").unwrap_err();
    assert_matches!(error, Error::Unavailable(_));
    assert!(error.to_string().contains("synchronous standby"), "{error}");
    wait_for("");
    assert!(locks.request("a").wait(LONG).acquire().is_ok());
    assert_in_time!(held.release().unwrap().confirmed);
}

#[test]
fn dropped_tables_end_their_locks_and_are_created_again() {
    on_each_database(|_, database| {
        let locks = connect(database);
        let held = locks.request("a").lease(LONG).acquire().unwrap();
        let dropped_at = Instant::now();
        database
            .run("drop table tenure_locks, tenure_holders, tenure_queue")
            .unwrap();
        let _ = held.renew_now();
        let lost = held.lost_timeout(LONG).expect("it is gone");
        assert_eq!(lost.cause, Cause::Gone);
        let lock = locks.request("a").wait(LONG).acquire().unwrap();
        assert!(dropped_at.elapsed() >= TIME_FOR_A_RESTORE);
        assert_in_time!(lock.release().unwrap().confirmed);
    });
}

#[test]
fn clients_can_create_the_tables_at_the_same_time() {
    on_each_database(|kind, database| {
        if kind == Database::PostgreSql {
            let isolation = "alter role all set default_transaction_isolation = 'serializable'";
            database.run(isolation).unwrap();
        }
        let url = database.url();
        for _ in 0..3 {
            let tables =
                "tenure_locks, tenure_holders, tenure_queue, tenure_transactions, tenure_results";
            let drop_tables = format!("drop table if exists {tables}");
            database.run(&drop_tables).unwrap();
            thread::scope(|scope| {
                for name in ["a", "b", "c", "d", "e", "f"] {
                    scope.spawn(|| assert!(is_acquired(&connect_to(&url), name)));
                }
            });
        }
    });
}

/// Connects through a proxy. The client does not check its locks in the background, so it sends
/// only the commands of the test.
fn connect_through_proxy(database: &InDatabase) -> (Proxy, BlockingLocks) {
    let (proxy, url) = start_proxy(&database.url());
    let locks = connect_with(&url, |config| config.polling_only().reply_timeout(LONG));
    (proxy, locks)
}

/// Starts a proxy for the server at `url`. Returns it with its own URL.
fn start_proxy(url: &str) -> (Proxy, String) {
    let address = url.rsplit(['@', '/']).nth(1).unwrap();
    let proxy = Proxy::start(address.parse().unwrap()).unwrap();
    let url = url.replace(address, &proxy.addr().to_string());
    (proxy, url)
}

#[test]
fn acquire_renewal_and_release_take_one_round_trip_each() {
    on_each_database(|_, database| {
        let (proxy, locks) = connect_through_proxy(database);
        let _other = locks.request("b").lease(10 * LONG).acquire().unwrap();
        let plain = || locks.request("a").lease(10 * LONG);
        for request in [plain(), plain().fenced(), plain().fair(), plain().limit(2)] {
            let rounds = [(); 10].map(|()| {
                let before = proxy.counts().round_trips;
                let lock = request.clone().acquire().unwrap();
                let acquired = proxy.counts().round_trips;
                lock.renew_now().unwrap();
                let renewed = proxy.counts().round_trips;
                lock.release().unwrap();
                let released = proxy.counts().round_trips;
                [acquired - before, renewed - acquired, released - renewed]
            });
            println!("{rounds:?}");
            // In some rounds, the store also prepares statements or deletes old rows.
            assert!(rounds.contains(&[1, 1, 1]), "{request:?}");
        }
    });
}

/// If an idle connection turns out to be closed, the store repeats the attempt. Here the server
/// executes the first copy and refuses the second.
#[test]
fn rule_s5_mysql_attempt_is_cleaned_up_if_only_its_second_copy_fails() {
    let database = InDatabase::on_own_server(Database::MariaDb).unwrap();
    let (proxy, locks) = connect_through_proxy(&database);
    let taken = "select 1 from tenure_locks where until_us > (unix_timestamp() + 60) * 1000000";
    let is_taken = || !database.run(taken).unwrap().is_empty();
    thread::sleep(IDLE);
    proxy.hold(Side::ToClient);
    thread::scope(|scope| {
        let attempt = scope.spawn(|| locks.request("a").lease(10 * LONG).try_acquire());
        assert!(eventually(LONG, is_taken));
        database.run("revoke insert on `test%`.* from app").unwrap();
        proxy.cut(Cut::Reset);
        proxy.release(Side::ToClient);
        attempt.join().unwrap().unwrap_err();
    });
    assert!(eventually(LONG, || !is_taken()), "the lock stays taken");
}

#[test]
fn rule_s7_lock_survives_if_a_connection_stops_replying() {
    on_each_database(|_, database| {
        let (url, lease) = (&database.url(), Duration::from_secs(10));
        let survives = |name: &str, holders: u32, begin_outage: fn(&Proxy, &BlockingLocks)| {
            let (proxy, url) = start_proxy(url);
            let locks = connect_with(&url, |config| {
                config.connect_timeout(LONG).reply_timeout(LONG)
            });
            let held = locks
                .request(name)
                .lease(lease)
                .limit(holders)
                .acquire()
                .unwrap();
            proxy.black_hole(true);
            begin_outage(&proxy, &locks);
            assert_eq!(held.lost_timeout(lease / 4), None, "{name}");
            // New connections work again. The bytes of the old ones are lost.
            proxy.black_hole(false);
            assert_eq!(held.lost_timeout(lease / 2), None, "{name}");
        };
        let list = |_: &Proxy, locks: &BlockingLocks| {
            let locks = locks.clone();
            thread::spawn(move || locks.list(""));
        };
        thread::scope(|scope| {
            scope.spawn(|| survives("exclusive", 1, |_, _| ()));
            scope.spawn(|| survives("shared", 2, |_, _| ()));
            scope.spawn(|| survives("during a query", 1, list));
            scope.spawn(|| survives("while connecting", 1, |proxy, _| proxy.cut(Cut::Reset)));
        });
    });
}

#[test]
fn rule_s10_locked_row_does_not_fail_the_other_renewals_of_its_batch() {
    on_each_database(|kind, database| {
        let locks = connect(database);
        let held =
            ["a", "b", "c"].map(|name| locks.request(name).lease(10 * LONG).acquire().unwrap());
        let key = match kind {
            Database::PostgreSql => "key",
            _ => "name",
        };
        database.run("begin").unwrap();
        for name in ["a", "b"] {
            let lock =
                format!("select '' from tenure_locks where {key} = 'lock:{name}' for update");
            database.run(&lock).unwrap();
        }
        thread::scope(|scope| {
            // While the renewal of `a` waits for its row, the other two are queued together.
            scope.spawn(|| held[0].renew_now().unwrap_err());
            assert_eq!(held[0].lost_timeout(Duration::from_millis(200)), None);
            scope.spawn(|| held[1].renew_now().unwrap_err());
            held[2].renew_now().unwrap();
        });
        database.run("commit").unwrap();
    });
}

#[test]
fn rule_s12_first_lock_reports_no_clock_step() {
    struct SawClockStep(AtomicBool);

    impl Observer for SawClockStep {
        fn event(&self, event: &Event<'_>) {
            self.0
                .fetch_or(matches!(event, Event::ClockStepped(_)), Ordering::Relaxed);
        }
    }

    on_each_database(|_, database| {
        let observer = Arc::new(SawClockStep(AtomicBool::new(false)));
        let locks = connect_with(&database.url(), |config| {
            config.observe(Arc::clone(&observer))
        });
        let held = locks.request("a").lease(LONG).acquire().unwrap();
        held.renew_now().unwrap();
        held.release().unwrap();
        assert!(!observer.0.load(Ordering::Relaxed));
    });
}
