//! Pauses hit the work under the HTTP layers, as they hit that under `run`.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use axum::routing::{MethodRouter, post};
use futures_util::stream;
use http_body_util::BodyExt as _;
use tenure_client::{Error, Locks};
use tenure_http::{HeldLock, IdempotencyLayer, LockLayer};
use tenure_sim::{FaultTest, check_seeds, now};
use tokio::time::sleep;
use tower::ServiceExt as _;

use crate::tokio_faults::short_work::{Database, LOST};
use crate::tokio_faults::{KNOWN_SEED, LEASE, SECOND, failure_of};

/// Sends a request to the route twice a second.
async fn serve(route: MethodRouter) -> Result<(), Infallible> {
    let app = Router::new().route("/", route);
    loop {
        let request = Request::post("/").header("idempotency-key", now().as_millis().to_string());
        let request = request.body(Body::empty()).unwrap();
        let response = app.clone().oneshot(request).await?;
        let _ = response.into_body().collect().await;
        sleep(SECOND / 2).await;
    }
}

fn lock_layer(locks: Locks) -> LockLayer {
    LockLayer::new(locks, "a").lease(LEASE).wait(LEASE)
}

/// The test of the manual, with 20 ms of work in a handler.
fn check_route(is_fenced: bool, seed: u64) {
    let database = Database::default();
    let sim = FaultTest::new(LEASE).run(seed, |locks| {
        let database = database.clone();
        let handler = async move |held: HeldLock| database.increment(held.fence()).await.unwrap();
        let mut layer = lock_layer(locks);
        if is_fenced {
            layer = layer.fenced();
        }
        serve(post(handler).route_layer(layer))
    });
    database.check(sim.now());
}

fn finds_missing_fence(seed: u64) -> bool {
    failure_of(|| check_route(false, seed)).as_deref() == Some(LOST)
}

#[test]
fn known_seed_finds_a_missing_fence_under_the_lock_layer() {
    assert!(finds_missing_fence(KNOWN_SEED));
    check_route(true, KNOWN_SEED);
}

#[test]
#[ignore = "slow; `cargo xtask verify services` runs it"]
fn twenty_seeds_find_a_missing_fence_under_the_lock_layer() {
    let seeds = Vec::from_iter((0..20).filter(|seed| finds_missing_fence(*seed)));
    println!("{seeds:?}");
    assert!(seeds.len() >= 5, "{seeds:?}");
}

#[test]
#[ignore = "slow; `cargo xtask verify services` runs it"]
fn fenced_route_passes_two_hundred_seeds() {
    check_seeds(0..200, |seed| check_route(true, seed));
}

/// Notes whether work has taken a step after its lock was lost.
#[derive(Clone, Default)]
struct LateStep(Arc<AtomicBool>);

impl LateStep {
    async fn work(self, held: HeldLock) {
        for _ in 0..3 {
            sleep(Duration::from_millis(7)).await;
            let is_late = matches!(held.check(), Err(Error::Lost(_)));
            self.0.fetch_or(is_late, Ordering::Relaxed);
        }
    }

    fn assert_is_found(route: impl Fn(Locks, LateStep) -> MethodRouter) {
        let late = LateStep::default();
        let is_found = (0..20).any(|seed| {
            FaultTest::new(LEASE).run(seed, |locks| serve(route(locks, late.clone())));
            late.0.load(Ordering::Relaxed)
        });
        assert!(is_found);
    }
}

#[test]
fn pause_hits_a_handler_under_the_idempotency_layer() {
    LateStep::assert_is_found(|locks, late| {
        let scope = |_: &_| Some("ann".to_owned());
        let layer = IdempotencyLayer::may_repeat(locks, 10 * LEASE, scope);
        post(|held| late.work(held)).route_layer(layer.lease(LEASE))
    });
}

#[test]
fn pause_hits_a_streamed_body() {
    LateStep::assert_is_found(|locks, late| {
        let handler = async |held| {
            Body::from_stream(stream::once(async {
                late.work(held).await;
                Ok::<_, Infallible>("done")
            }))
        };
        post(handler).route_layer(lock_layer(locks))
    });
}
