//! Tests of one client with many requests, on a server that is far away.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tenure_client::{Config, LockOptions};
use tenure_conformance::backends::{Database, InDatabase};
use tenure_support::{Attempted, assert_in_time};
use tenure_support::{Proxy, Server, ServerVersion, Side, Stalls};
use tokio::runtime::Builder;
use tokio::task::JoinSet;

use super::{LONG, connect_to, on_each_database, start_proxy};

const REQUESTS: usize = 200;

/// Starts a proxy that adds 20 ms to each round trip. Returns it with its URL.
fn far(database: &InDatabase) -> (Proxy, String) {
    let (proxy, url) = start_proxy(&database.url());
    proxy.delay(Side::ToServer, Duration::from_millis(20));
    (proxy, url)
}

/// Returns the name and the options of a request. Each kind of lock gets some of the requests.
fn request(number: usize) -> (String, LockOptions) {
    let (name, options) = (number.to_string(), LockOptions::new().lease(10 * LONG));
    match number % 7 {
        0 => (name, options),
        1 => (name, options.fenced()),
        2 => (name, options.fair()),
        3 => (name, options.rotate_token()),
        4 => (name, options.min_hold(Duration::from_millis(1))),
        5 => (name, options.limit(2)),
        _ => ("many readers".to_owned(), options.shared()),
    }
}

/// Runs futures at the same time, and checks that they share their round trips.
async fn together<T: Send + 'static>(
    proxy: &Proxy,
    what: &str,
    futures: impl Iterator<Item = impl Future<Output = T> + Send + 'static>,
) -> Vec<T> {
    let before = proxy.counts().round_trips;
    let results = futures.collect::<JoinSet<_>>().join_all().await;
    let round_trips = proxy.counts().round_trips - before;
    println!("{what}: {round_trips} round trips");
    assert_in_time!(round_trips < 25);
    results
}

#[test]
fn requests_of_all_kinds_share_their_round_trips() {
    on_each_database(|kind, database| {
        let (proxy, url) = far(database);
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let config = Config::from_url(&url).unwrap().reply_timeout(LONG);
            let open = || match kind {
                Database::PostgreSql => tenure_tokio::open_with(&config, tenure_postgres::open),
                _ => tenure_tokio::open_with(&config, tenure_mysql::open),
            };
            let (locks, others) = (open().unwrap(), open().unwrap());
            locks.ready().await.unwrap();
            others.ready().await.unwrap();
            let requests = || (0..REQUESTS).map(request);
            // Requests that wait for the same name would take turns (rule S9).
            let acquire = |(name, options)| locks.lock(name).options(options).try_acquire();
            let held = together(&proxy, "acquire", requests().map(acquire)).await;
            let renew = held.into_iter().map(async |attempt| {
                let lock = attempt.acquired().unwrap();
                lock.renew_now().await.unwrap();
                lock
            });
            let held = together(&proxy, "renew", renew).await;
            let inspect = requests().map(|(name, _)| others.inspect(name));
            let found = together(&proxy, "inspect", inspect).await;
            assert!(found.into_iter().all(|found| found.unwrap().is_some()));
            let attempts = requests().map(|(name, _)| others.lock(name).try_acquire());
            for attempt in together(&proxy, "refuse", attempts).await {
                assert!(attempt.acquired().is_none());
            }
            let release = held.into_iter().map(|lock| lock.release());
            for released in together(&proxy, "release", release).await {
                assert_in_time!(released.unwrap().confirmed);
            }
            assert!(others.list("").await.unwrap().names.is_empty());
        });
    });
}

#[test]
fn rule_s7_locks_survive_while_many_threads_lock_other_names() {
    on_each_database(|kind, database| {
        let (proxy, url) = far(database);
        let locks = &connect_to(&url);
        let (lease, task_count) = match kind {
            // With this queue, a renewal that waited behind all other commands would come too late.
            Database::PostgreSql => (Duration::from_secs(4), 1_500),
            // The shortest lease that `docs/mysql.md` allows.
            _ => (Duration::from_secs(10), 0),
        };
        proxy.delay(Side::ToServer, Duration::from_millis(40));
        let stalls = Stalls::watch();
        let kinds = [2, 3, 5, 7].map(request);
        let held = kinds.map(|(name, options)| {
            let request = locks.request(format!("held {name}")).options(options);
            request.lease(lease).acquire().unwrap()
        });
        let assert_held = || held.iter().for_each(|lock| stalls.assert_held(lock, &url));
        let is_over = &AtomicBool::new(false);
        thread::scope(|scope| {
            for (name, options) in (0..REQUESTS).map(request) {
                let request = locks.request(name).options(options).wait(LONG);
                scope.spawn(move || {
                    while !is_over.load(Ordering::Relaxed) {
                        request.clone().acquire().unwrap().release().unwrap();
                    }
                });
            }
            let tasks = (0..task_count).map(async |number| {
                let request = locks.clone().into_async().lock(format!("task {number}"));
                while !is_over.load(Ordering::Relaxed) {
                    // The queue is long enough for an attempt to time out.
                    let _ = request.clone().try_acquire().await;
                }
            });
            let runtime = Builder::new_current_thread().build().unwrap();
            scope.spawn(move || runtime.block_on(join_all(tasks)));

            let _ = held[0].lost_timeout(lease);
            is_over.store(true, Ordering::Relaxed);
            // A thread that has timed out ends the test with the scope, which must not hide a loss.
            assert_held();
        });
        assert_held();
    });
}

#[test]
fn rule_s7_other_locks_survive_bursts_of_readers() {
    let check = |url: &str| {
        let config = Config::from_url(url).unwrap();
        let locks = tenure_blocking::open_with(&config, tenure_conformance::open).unwrap();
        let stalls = Stalls::watch();
        let lease = Duration::from_secs(8);
        let other = locks.request("other").lease(lease).acquire().unwrap();

        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let reader = locks.into_async().lock("document").shared().wait(LONG);
        let began_at = Instant::now();
        while began_at.elapsed() < lease {
            let readers = runtime.block_on(join_all((0..500).map(|_| reader.clone().acquire())));
            stalls.assert_held(&other, url);
            runtime.block_on(join_all(
                readers.into_iter().map(|it| it.unwrap().release()),
            ));
        }
        stalls.assert_held(&other, url);
    };
    on_each_database(|_, database| check(&database.url()));
    check(
        &Server::start(ServerVersion::selected()[0], &[])
            .unwrap()
            .url(),
    );
    let folder = tempfile::tempdir().unwrap();
    check(&format!(
        "sqlite:{}",
        folder.path().join("locks.db").display()
    ));
}
