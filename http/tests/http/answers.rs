//! Tests of the responses, and of what happens to the lock. They use real connections and every
//! kind of store.

use crate::common;

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::routing::post as on_post;
use common::{Events, Store, TIMEOUT, VERSIONS, Version, Work, post, serve, with_timeout};
use tenure_client::{Config, LockOptions, Locks};
use tenure_http::{HeldLock, LockLayer};
use tenure_support::wait::GROWING_WAITS;

/// A service with one route, which runs `work` under the lock `order:{id}`.
async fn start(
    locks: &Locks,
    work: &Work,
    configure: impl Fn(LockLayer) -> LockLayer,
) -> SocketAddr {
    let lock = configure(LockLayer::new(locks.clone(), "order:{id}"));
    let work = work.clone();
    let pay = async move |lock: HeldLock| {
        work.run().await;
        String::from_utf8(lock.name().into()).unwrap()
    };
    serve(Router::new().route("/orders/{id}/pay", on_post(pay).route_layer(lock))).await
}

/// Runs a test on both stores, over every version of HTTP.
async fn on_redis_and_sqlite(test: impl AsyncFn(Store, Version)) {
    for version in VERSIONS {
        for store in Store::all() {
            test(store, version).await;
        }
    }
}

const PAY_PATH: &str = "/orders/42/pay";

#[tokio::test]
async fn taken_lock_returns_409_at_once_or_after_the_wait() {
    on_redis_and_sqlite(async |store, version| {
        let work = Work::default();
        let first = start(&store.connect().await, &work, |lock| lock).await;
        let second = start(&store.connect().await, &work, |lock| lock).await;
        let running = tokio::spawn(post(version, first, PAY_PATH));
        work.started().await;

        let refused = post(version, second, PAY_PATH).await;
        assert_eq!(refused.status, 409);
        assert_eq!(refused.headers["retry-after"], "5");
        assert_eq!(refused.code(), "DistributedLock.AlreadyHeld");
        assert_eq!(refused.problem("title"), "Lock Already Held");
        assert_eq!(refused.problem("status"), 409);
        assert_eq!(refused.problem("lock"), "order:{id}");
        let remaining = refused.problem("lease_remaining_ms").as_u64().unwrap();
        assert!((1..=30_000).contains(&remaining), "{remaining}");

        let locks = store.connect().await;
        let refused = 'waits: {
            for wait in GROWING_WAITS {
                let waiting_service = start(&locks, &work, |lock| lock.wait(wait)).await;
                let refused = post(version, waiting_service, PAY_PATH).await;
                if refused.status != 503 {
                    break 'waits refused;
                }
            }
            panic!("no reply within the wait");
        };
        assert_eq!(refused.status, 409);
        assert!(refused.headers.contains_key("retry-after"));
        assert_eq!(refused.code(), "DistributedLock.Timeout");
        assert_eq!(refused.problem("title"), "Lock Acquisition Timeout");

        // Another order is not affected.
        work.finish_one();
        work.finish_one();
        assert_eq!(post(version, second, "/orders/43/pay").await.status, 200);
        assert_eq!(running.await.unwrap().body.unwrap(), "order:42");
        assert_eq!(work.starts(), 2);
    })
    .await;
}

#[tokio::test]
async fn waiting_request_runs_after_the_first_one_has_finished() {
    on_redis_and_sqlite(async |store, version| {
        let work = Work::default();
        let first = start(&store.connect().await, &work, |lock| lock).await;
        let second = start(&store.connect().await, &work, |lock| lock.wait(TIMEOUT)).await;
        let running = tokio::spawn(post(version, first, PAY_PATH));
        work.started().await;
        let waiting = tokio::spawn(post(version, second, PAY_PATH));
        work.finish_one();
        work.finish_one();
        assert_eq!(running.await.unwrap().status, 200);
        assert_eq!(waiting.await.unwrap().status, 200);
        assert_eq!((work.starts(), work.overlaps()), (2, 0));
    })
    .await;
}

#[tokio::test]
async fn the_lease_is_renewed_while_the_handler_runs() {
    on_redis_and_sqlite(async |store, version| {
        let events = Events::default();
        let locks = store.connect_observed(&events).await;
        let work = Work::default();
        let lease = Duration::from_secs(2);
        let address = start(&locks, &work, |lock| lock.lease(lease)).await;
        let running = tokio::spawn(post(version, address, PAY_PATH));
        work.started().await;
        // Seven renewals take longer than one lease.
        events.renewed(7).await;
        assert_eq!(post(version, address, PAY_PATH).await.status, 409);
        work.finish_one();
        assert_eq!(running.await.unwrap().status, 200);
    })
    .await;
}

#[tokio::test]
async fn lost_lock_cancels_the_handler_and_returns_500() {
    on_redis_and_sqlite(async |store, version| {
        let work = Work::default();
        let locks = store.connect().await;
        // Some servers do not notify clients of changes. The client then notices the loss at its
        // next renewal.
        let options = LockOptions::new()
            .lease(10 * TIMEOUT)
            .renew_every(Duration::from_millis(400));
        let address = start(&locks, &work, |lock| lock.options(options.clone())).await;
        let running = tokio::spawn(post(version, address, PAY_PATH));
        work.started().await;
        let operator = store.connect().await;
        assert!(operator.force_release("order:42").await.unwrap().is_some());
        work.ended().await;
        let lost = running.await.unwrap();
        assert_eq!(lost.status, 500);
        assert!(!lost.headers.contains_key("retry-after"));
        assert_eq!(lost.code(), "DistributedLock.Lost");
        assert_eq!(lost.problem("title"), "Distributed Lock Lost");
    })
    .await;
}

#[tokio::test]
async fn unreachable_store_returns_503_without_running_the_handler() {
    on_redis_and_sqlite(async |mut store, version| {
        let work = Work::default();
        let impatient = |config: Config| config.reply_timeout(Duration::from_secs(1));
        let address = start(&store.connect_with(impatient).await, &work, |lock| lock).await;
        let _failed = store.fail();
        let refused = post(version, address, PAY_PATH).await;
        assert_eq!(refused.status, 503);
        assert_eq!(refused.headers["retry-after"], "5");
        assert_eq!(refused.code(), "DistributedLock.Unavailable");
        let text = String::from_utf8(refused.body.unwrap().into()).unwrap();
        assert!(
            !text.contains("127.0.0.1") && !text.contains("42"),
            "{text}"
        );
        assert_eq!(work.starts(), 0);
    })
    .await;
}

#[tokio::test]
async fn http_client_that_disconnects_while_waiting_gets_no_lock() {
    on_redis_and_sqlite(async |store, version| {
        let work = Work::default();
        let locks = store.connect().await;
        let lock = locks.acquire("order:42").await.unwrap();
        let events = Events::default();
        let replica = store.connect_observed(&events).await;
        let address = start(&replica, &work, |lock| lock.wait(TIMEOUT)).await;
        let waiting = tokio::spawn(post(version, address, PAY_PATH));
        events.requested().await;
        waiting.abort();
        events.cancelled().await;
        lock.release().await.unwrap();
        let lock = with_timeout(locks.acquire("order:42")).await.unwrap();
        assert_eq!(work.starts(), 0);
        drop(lock);
    })
    .await;
}

#[tokio::test]
async fn request_during_shutdown_returns_503() {
    on_redis_and_sqlite(async |store, version| {
        let work = Work::default();
        let locks = store.connect().await;
        let address = start(&locks, &work, |lock| lock).await;
        with_timeout(locks.close()).await;
        let refused = post(version, address, PAY_PATH).await;
        assert_eq!(refused.status, 503);
        assert_eq!(refused.code(), "DistributedLock.Unavailable");
    })
    .await;
}
