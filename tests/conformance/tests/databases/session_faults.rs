//! Session locks with default settings, behind a slow or silent relay. The checks mostly sleep, so
//! they run side by side.

use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLocks, Config, open_with};
use tenure_conformance::backends::{Database, InDatabase};
use tenure_support::{Proxy, Side, Stalls, assert_in_time, eventually, wait_until};

use super::{LONG, start_proxy};

/// Without a renewal, a lock is lost before this time is over.
const OBSERVED: Duration = Duration::from_secs(22);

fn connect(url: &str) -> BlockingLocks {
    let open = match url.split(':').next().unwrap() {
        "postgres" => tenure_postgres::open,
        #[cfg(feature = "sqlserver")]
        "sqlserver" => tenure_sqlserver::open,
        #[cfg(feature = "oracle")]
        "oracle" => tenure_oracle::open,
        _ => tenure_mysql::open,
    };
    let locks = open_with(&Config::from_url(url).unwrap(), open).unwrap();
    locks.ready().unwrap();
    locks
}

fn connect_through_proxy(url: &str) -> (Proxy, BlockingLocks) {
    let (proxy, url) = start_proxy(url);
    (proxy, connect(&url))
}

/// Waits until the client has sent nothing for a while, as it does in the server's queue.
fn wait_for_quiet(proxy: &Proxy) {
    wait_until("the client is quiet", || {
        let before = proxy.counts().round_trips;
        !proxy.wait_for(Duration::from_millis(300), |now| now.round_trips > before)
    });
}

fn waiter_replaces_a_silent_connection(url: &str) {
    let held = connect(url).acquire("silent").unwrap();
    let (silent, silent_url) = start_proxy(url);
    let ((front, locks), (healthy, _)) = (connect_through_proxy(&silent_url), start_proxy(url));
    let waiter = thread::spawn(move || locks.request("silent").wait(2 * LONG).acquire());
    wait_for_quiet(&front);
    front.redirect(healthy.addr());
    silent.black_hole(true);
    let silent_since = Instant::now();
    assert!(eventually(LONG, || healthy.open() > 0), "{url}");
    held.release().unwrap();
    let _lock = waiter.join().unwrap().unwrap();
    let time = silent_since.elapsed();
    assert_in_time!(time < Duration::from_secs(30), "{url}: {time:?}");
}

fn locks_in_several_sessions_survive_slow_replies(url: &str) {
    let (other, (proxy, locks)) = (connect(url), connect_through_proxy(url));
    let stalls = Stalls::watch();
    let mut held = vec![locks.acquire("slow").unwrap()];
    for name in ["slow 1", "slow 2", "slow 3"] {
        let (obstacle, locks) = (other.acquire(name).unwrap(), locks.clone());
        let waiter = thread::spawn(move || locks.request(name).wait(LONG).acquire());
        // If the waiter is not in the queue by then, the check only covers fewer sessions.
        assert_eq!(obstacle.lost_timeout(Duration::from_millis(400)), None);
        obstacle.release().unwrap();
        held.push(waiter.join().unwrap().unwrap());
    }
    proxy.delay(Side::ToClient, Duration::from_secs(3));
    let _ = held[0].lost_timeout(OBSERVED);
    held.iter().for_each(|lock| stalls.assert_held(lock, url));
    proxy.delay(Side::ToClient, Duration::ZERO);
}

fn lock_of_a_busy_client_survives_a_long_round_trip(url: &str) {
    let (proxy, locks) = connect_through_proxy(url);
    let stalls = Stalls::watch();
    let (held, _taken) = (
        locks.acquire("busy").unwrap(),
        connect(url).acquire("busy 0").unwrap(),
    );
    proxy.delay(Side::ToClient, Duration::from_millis(200));
    let until = Instant::now() + OBSERVED;
    thread::scope(|scope| {
        for number in 0..12 {
            let request = locks.request(format!("busy {}", number / 2));
            scope.spawn(move || {
                while Instant::now() < until {
                    drop(request.clone().wait(Duration::from_secs(1)).acquire());
                }
            });
        }
    });
    stalls.assert_held(&held, url);
}

fn check(url: &str) {
    thread::scope(|scope| {
        scope.spawn(|| waiter_replaces_a_silent_connection(url));
        scope.spawn(|| locks_in_several_sessions_survive_slow_replies(url));
        scope.spawn(|| lock_of_a_busy_client_survives_a_long_round_trip(url));
    });
}

fn check_in(kind: Database) {
    let database = InDatabase::on_own_server(kind).unwrap();
    check(&format!("{}?mode=session", database.url()));
}

#[test]
fn on_each_server() {
    thread::scope(|scope| {
        scope.spawn(|| check_in(Database::PostgreSql));
        scope.spawn(|| check_in(Database::MariaDb));
        #[cfg(feature = "sqlserver")]
        scope.spawn(|| check(&tenure_support::servers::sqlserver::SqlServer::start().url()));
        #[cfg(feature = "oracle")]
        scope.spawn(|| check(&tenure_support::servers::oracle::Oracle::start_stand_in().url()));
    });
}
