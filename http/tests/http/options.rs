//! Tests of the options, with paused time.

use std::convert::Infallible;
use std::future::{pending, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use tenure_client::{LockOptions, Locks};
use tenure_http::{HeldLock, HoldUntil, LockLayer, RejectionReason, ResponseBody};
use tenure_support::{Proxy, Server, ServerVersion, Side};
use tokio::time::{Instant, sleep};
use tower::{Layer, Service, ServiceExt, service_fn};

type Answer = Response<ResponseBody<Body>>;

fn minutes(count: u64) -> Duration {
    Duration::from_mins(count)
}

fn get() -> Request<()> {
    Request::get("/").body(()).unwrap()
}

/// Sends one request to a handler behind the layer.
async fn call<F>(layer: &LockLayer, handler: impl FnOnce() -> F + Clone + Send + 'static) -> Answer
where
    F: Future<Output = Body> + Send + 'static,
{
    let service = service_fn(move |_: Request<()>| {
        let answer = handler.clone()();
        async move { Ok::<_, Infallible>(Response::new(answer.await)) }
    });
    layer.layer(service).oneshot(get()).await.unwrap()
}

async fn empty() -> Body {
    Body::empty()
}

async fn code(answer: Answer) -> String {
    let body = answer.into_body().collect().await.unwrap().to_bytes();
    let problem: serde_json::Value = serde_json::from_slice(&body).unwrap();
    problem["code"].as_str().unwrap().into()
}

async fn is_taken(locks: &Locks) -> bool {
    locks.inspect("a").await.unwrap().is_some()
}

#[tokio::test(start_paused = true)]
async fn request_waits_as_long_as_its_wait_option_allows() {
    let locks = tenure_tokio::memory();
    let layer = LockLayer::new(locks.clone(), "a").wait(minutes(2));
    let lock = locks.acquire("a").await.unwrap();
    let begin = Instant::now();
    let refused = call(&layer, empty).await;
    assert_eq!(refused.status(), 409);
    assert_eq!(code(refused).await, "DistributedLock.Timeout");
    assert_eq!(begin.elapsed().as_secs(), 120);
    let (answer, ()) = tokio::join!(call(&layer, empty), async {
        sleep(minutes(1)).await;
        drop(lock);
    });
    assert_eq!(answer.status(), 200);
}

#[tokio::test(start_paused = true)]
async fn max_waiting_limits_how_many_requests_wait() {
    let locks = tenure_tokio::memory();
    let layer = LockLayer::new(locks.clone(), "a");
    let layer = layer.wait(minutes(1)).max_waiting(1);
    // A request for a free lock does not have to wait.
    assert_eq!(
        call(&layer.clone().max_waiting(0), empty).await.status(),
        200
    );
    let lock = locks.acquire("a").await.unwrap();
    let begin = Instant::now();
    let (first, second) = tokio::join!(call(&layer, empty), async {
        let refused = call(&layer, empty).await;
        assert!(begin.elapsed().is_zero());
        drop(lock);
        refused
    });
    assert_eq!(first.status(), 200);
    assert_eq!(code(second).await, "DistributedLock.AlreadyHeld");
    // The first request no longer waits, so another one may.
    let _lock = locks.acquire("a").await.unwrap();
    assert_eq!(
        code(call(&layer, empty).await).await,
        "DistributedLock.Timeout"
    );
}

/// The store answers only after all requests have arrived.
#[tokio::test]
async fn only_requests_for_taken_locks_use_up_max_waiting() {
    let server = Server::start(ServerVersion::selected()[0], &[]).unwrap();
    let proxy = Proxy::start(server.addr()).unwrap();
    let locks = tenure_tokio::connect(&(proxy.url() + "?reply_timeout=1m"))
        .await
        .unwrap();
    let layer = LockLayer::new(locks.clone(), "{query.id}")
        .wait(minutes(1))
        .max_waiting(2);
    let service = layer.layer(service_fn(async |_: Request<()>| {
        Ok::<_, Infallible>(Response::new(Body::empty()))
    }));
    for id in ["x", "y", "z"] {
        server
            .client()
            .unwrap()
            .set(&format!("lock:{id}"), "other", None)
            .unwrap();
    }

    proxy.hold(Side::ToClient);
    let mut calls = FuturesUnordered::from_iter(["a", "b", "c", "x", "y", "z"].map(|id| {
        let request = Request::get(format!("/?id={id}")).body(()).unwrap();
        service
            .clone()
            .oneshot(request)
            .map(|response| response.unwrap().status().as_u16())
    }));
    assert!(calls.next().now_or_never().is_none());
    proxy.release(Side::ToClient);
    let mut statuses: Vec<u16> = calls.by_ref().take(4).collect().await;
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 200, 200, 409]);

    server
        .client()
        .unwrap()
        .ok(&["DEL", "lock:x", "lock:y", "lock:z"])
        .unwrap();
    assert_eq!(calls.collect::<Vec<_>>().await, [200, 200]);
}

#[tokio::test]
async fn readers_and_respelled_ids_of_free_locks_use_up_no_max_waiting() {
    let server = Server::start(ServerVersion::selected()[0], &[]).unwrap();
    let proxy = Proxy::start(server.addr()).unwrap();
    let url = proxy.url() + "?reply_timeout=1m";
    let locks = tenure_tokio::connect(&url).await.unwrap();
    let layer = LockLayer::new(locks, "{query.id}")
        .options(LockOptions::new().shared())
        .wait(minutes(1))
        .max_waiting(1);
    let service = layer.layer(service_fn(async |_: Request<()>| {
        Ok::<_, Infallible>(Response::new(Body::empty()))
    }));
    let mut client = server.client().unwrap();
    client.set("lock:x", "other", None).unwrap();

    proxy.hold(Side::ToClient);
    let mut calls = FuturesUnordered::from_iter(["a", "a", "a", "007", "x", "x"].map(|id| {
        let request = Request::get(format!("/?id={id}")).body(()).unwrap();
        let call = service.clone().oneshot(request);
        call.map(|response| response.unwrap().status().as_u16())
    }));
    assert!(calls.next().now_or_never().is_none());
    proxy.release(Side::ToClient);
    let mut statuses: Vec<u16> = calls.by_ref().take(5).collect().await;
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 200, 200, 200, 409]);
    client.del("lock:x").unwrap();
    assert_eq!(calls.collect::<Vec<_>>().await, [200]);
}

#[tokio::test]
async fn readers_behind_a_writer_of_this_process_use_up_max_waiting() {
    let server = Server::start(ServerVersion::selected()[0], &[]).unwrap();
    let proxy = Proxy::start(server.addr()).unwrap();
    let url = proxy.url() + "?reply_timeout=1m";
    let locks = tenure_tokio::connect(&url).await.unwrap();
    let writer = LockLayer::new(locks.clone(), "a").wait(minutes(1));
    let reader = LockLayer::new(locks, "a")
        .options(LockOptions::new().shared())
        .wait(minutes(1))
        .max_waiting(1);
    let handler =
        service_fn(async |_: Request<()>| Ok::<_, Infallible>(Response::new(Body::empty())));

    // The first reader has no answer yet when the others arrive.
    proxy.hold(Side::ToClient);
    let mut calls =
        FuturesUnordered::from_iter([&reader, &writer, &reader, &reader].map(|layer| {
            let call = layer.layer(handler).oneshot(Request::new(()));
            call.map(|response| response.unwrap().status().as_u16())
        }));
    let mut statuses = Vec::from_iter(calls.next().now_or_never().flatten());
    proxy.release(Side::ToClient);
    statuses.extend(calls.collect::<Vec<_>>().await);
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 200, 200, 409]);
}

#[tokio::test(start_paused = true)]
async fn retry_after_header_is_the_remaining_lease_up_to_a_limit() {
    let locks = tenure_tokio::memory();
    // This lock is valid for 9 s: the lease minus the safety margin.
    let options = LockOptions::new().no_renew().lease(Duration::from_secs(10));
    let _lock = locks.lock("a").options(options).acquire().await.unwrap();
    let layer = LockLayer::new(locks, "a").taken_status(StatusCode::LOCKED);
    let retry_after = async |layer: LockLayer| {
        let refused = call(&layer, empty).await;
        assert_eq!(refused.status(), 423);
        refused.headers()["retry-after"]
            .to_str()
            .unwrap()
            .to_owned()
    };
    assert_eq!(retry_after(layer.clone()).await, "5");
    assert_eq!(
        retry_after(layer.clone().retry_after(minutes(1))).await,
        "10"
    );
    assert_eq!(
        retry_after(layer.clone().retry_after(Duration::ZERO)).await,
        "1"
    );
    sleep(Duration::from_millis(7_500)).await;
    assert_eq!(retry_after(layer).await, "3");
}

/// Sets its flag when it is dropped.
struct OnDrop(Arc<AtomicBool>);

impl Drop for OnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_takes_too_long_is_cancelled() {
    let locks = tenure_tokio::memory();
    let layer = LockLayer::new(locks.clone(), "a");
    let cancelled = Arc::new(AtomicBool::new(false));
    let on_drop = OnDrop(Arc::clone(&cancelled));
    let on_drop = Arc::new(on_drop);
    let begin = Instant::now();
    let lost = call(&layer, async move || {
        let _on_drop = on_drop;
        pending().await
    })
    .await;
    assert!(begin.elapsed() > minutes(9) && begin.elapsed() <= minutes(10));
    assert!(cancelled.load(Ordering::SeqCst));
    assert_eq!(lost.status(), 500);
    assert_eq!(code(lost).await, "DistributedLock.Lost");
}

#[tokio::test(start_paused = true)]
async fn handler_does_not_continue_after_a_pause_longer_than_the_lease() {
    let locks = tenure_tokio::memory();
    let steps = Arc::new(AtomicUsize::new(0));
    let step = Arc::clone(&steps);
    let service = service_fn(move |_: Request<()>| {
        let step = Arc::clone(&step);
        async move {
            step.fetch_add(1, Ordering::SeqCst);
            tokio::task::yield_now().await;
            step.fetch_add(1, Ordering::SeqCst);
            Ok::<_, Infallible>(Response::new(Body::empty()))
        }
    });
    let mut answer = LockLayer::new(locks, "a").layer(service).oneshot(get());
    // Poll the handler until its first step is done, and not further.
    std::future::poll_fn(|cx| {
        assert!(std::pin::Pin::new(&mut answer).poll(cx).is_pending());
        match steps.load(Ordering::SeqCst) {
            0 => Poll::Pending,
            _ => Poll::Ready(()),
        }
    })
    .await;
    tokio::time::advance(minutes(1)).await;
    assert_eq!(answer.await.unwrap().status(), 500);
    assert_eq!(steps.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn lock_is_held_until_the_response_body_or_only_its_head_is_sent() {
    let locks = tenure_tokio::memory();
    let layer = LockLayer::new(locks.clone(), "a");
    let text = async || Body::from("text");

    let answer = call(&layer, text).await;
    assert!(is_taken(&locks).await);
    let mut body = answer.into_body();
    let frame = body.frame().await.unwrap().unwrap();
    assert_eq!(frame.into_data().unwrap(), "text");
    // Servers do not poll a body again after they have read its known length.
    assert!(!is_taken(&locks).await);

    drop(call(&layer, text).await);
    assert!(!is_taken(&locks).await);

    let _answer = call(&layer.hold_until(HoldUntil::Head), text).await;
    assert!(!is_taken(&locks).await);
}

#[tokio::test(start_paused = true)]
async fn lost_lock_ends_the_response_body_with_an_error() {
    let locks = tenure_tokio::memory();
    let layer = LockLayer::new(locks.clone(), "a");
    let answer = call(&layer, async || {
        Body::new(http_body_util::combinators::BoxBody::new(Endless))
    });
    let mut body = answer.await.into_body();
    let (frame, removed) = tokio::join!(body.frame(), locks.force_release("a"));
    assert!(removed.unwrap().is_some());
    assert!(frame.unwrap().unwrap_err().to_string().contains("lost"));
    assert!(body.frame().await.is_none());
}

/// A body that never produces a frame.
struct Endless;

impl http_body::Body for Endless {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: std::pin::Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, Infallible>>> {
        Poll::Pending
    }
}

#[tokio::test(start_paused = true)]
async fn handler_finishes_after_its_http_client_has_disconnected() {
    let locks = tenure_tokio::memory();
    let layer = LockLayer::new(locks.clone(), "a");
    let finished = Arc::new(AtomicUsize::new(0));
    let work = {
        let finished = Arc::clone(&finished);
        async move || {
            sleep(minutes(1)).await;
            finished.fetch_add(1, Ordering::SeqCst);
            Body::empty()
        }
    };
    let leave = async |after: Duration| {
        let left = tokio::time::timeout(after, call(&layer, work.clone())).await;
        assert!(left.is_err());
    };
    leave(Duration::from_secs(1)).await;
    assert_eq!(call(&layer, empty).await.status(), 409);
    sleep(minutes(1)).await;
    assert_eq!(finished.load(Ordering::SeqCst), 1);
    assert!(!is_taken(&locks).await);

    // It is cancelled if the lock is lost.
    leave(Duration::from_secs(1)).await;
    locks.force_release("a").await.unwrap().unwrap();
    sleep(minutes(2)).await;
    assert_eq!(finished.load(Ordering::SeqCst), 1);

    // A request that still waits is withdrawn.
    let lock = locks.acquire("a").await.unwrap();
    let layer = layer.clone().wait(minutes(5));
    let left = tokio::time::timeout(minutes(1), call(&layer, work.clone())).await;
    assert!(left.is_err());
    drop(lock);
    sleep(minutes(2)).await;
    assert_eq!(finished.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn rejection_response_can_be_customized() {
    let locks = tenure_tokio::memory();
    let _lock = locks.acquire("a").await.unwrap();
    let layer = LockLayer::new(locks, "a").on_reject(|rejection| {
        assert_eq!(rejection.reason, RejectionReason::AlreadyHeld);
        Response::new("Please wait.")
    });
    let refused = call(&layer, empty).await;
    assert_eq!(refused.status(), 200);
    let body = refused.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(body, "Please wait.");
}

#[tokio::test(start_paused = true)]
async fn invalid_lock_options_return_500() {
    let locks = tenure_tokio::memory();
    let layer = LockLayer::new(locks, "a").lease(minutes(20));
    let refused = call(&layer, empty).await;
    assert_eq!(refused.status(), 500);
    assert_eq!(code(refused).await, "DistributedLock.Misconfigured");
}

#[tokio::test(start_paused = true)]
async fn route_that_takes_the_same_lock_twice_returns_500() {
    let layer = LockLayer::new(tenure_tokio::memory(), "a").wait(minutes(1));
    let service =
        service_fn(|_: Request<()>| ready(Ok::<_, Infallible>(Response::new(Body::empty()))));
    let answer = layer.layer(layer.layer(service)).oneshot(get()).await;
    assert_eq!(answer.unwrap().status(), 500);
}

#[tokio::test(start_paused = true)]
async fn handler_under_two_locks_is_cancelled_when_the_outer_lock_is_lost() {
    let locks = tenure_tokio::memory();
    let cancelled = Arc::new(AtomicBool::new(false));
    let on_drop = Arc::clone(&cancelled);
    let service = service_fn(move |_: Request<()>| {
        let on_drop = OnDrop(Arc::clone(&on_drop));
        async move {
            let _on_drop = on_drop;
            std::future::pending::<()>().await;
            Ok::<_, Infallible>(Response::new(Body::empty()))
        }
    });
    let inner = LockLayer::new(locks.clone(), "order");
    let outer = LockLayer::new(locks.clone(), "tenant");
    let running = tokio::spawn(outer.layer(inner.layer(service)).oneshot(get()));
    while locks.inspect("order").await.unwrap().is_none() {
        tokio::task::yield_now().await;
    }
    locks.force_release("tenant").await.unwrap();
    assert_eq!(running.await.unwrap().unwrap().status(), 500);
    assert!(cancelled.load(Ordering::SeqCst));
}

#[tokio::test(start_paused = true)]
async fn handler_can_access_its_lock() {
    let locks = tenure_tokio::memory();
    let service = service_fn(async |request: Request<()>| {
        let lock = request.extensions().get::<HeldLock>().unwrap();
        assert!(lock.is_held() && lock.fence().is_some());
        Ok::<_, Infallible>(Response::new(Body::empty()))
    });
    let layer = LockLayer::new(locks, "a").fenced();
    assert_eq!(
        layer.layer(service).oneshot(get()).await.unwrap().status(),
        200
    );
}

/// A service whose clones are not ready until they are polled.
#[derive(Default)]
struct ServiceWithReadiness {
    is_ready: bool,
}

impl Clone for ServiceWithReadiness {
    fn clone(&self) -> ServiceWithReadiness {
        ServiceWithReadiness::default()
    }
}

impl Service<Request<()>> for ServiceWithReadiness {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = std::future::Ready<Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.is_ready = true;
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<()>) -> Self::Future {
        assert!(
            std::mem::take(&mut self.is_ready),
            "called before it was ready"
        );
        ready(Ok(Response::new(Body::empty())))
    }
}

#[tokio::test(start_paused = true)]
async fn lock_layer_calls_the_service_instance_that_reported_ready() {
    let layer = LockLayer::new(tenure_tokio::memory(), "a");
    let mut service = layer.layer(ServiceWithReadiness::default());
    for _ in 0..2 {
        let service = service.ready().await.unwrap();
        assert_eq!(service.call(get()).await.unwrap().status(), 200);
    }
}

#[tokio::test(start_paused = true)]
async fn layer_obeys_the_wait_and_the_max_hold_of_its_options() {
    let locks = tenure_tokio::memory();
    let layer = LockLayer::new(locks.clone(), "a")
        .options(LockOptions::new().wait(minutes(2)))
        .options(LockOptions::new().max_hold(minutes(1)));
    let status_and_minutes = async |layer: &LockLayer| {
        let begin = Instant::now();
        let status = call(layer, pending).await.status().as_u16();
        (status, begin.elapsed().as_secs() / 60)
    };
    assert_eq!(status_and_minutes(&layer).await, (500, 0));
    let _lock = locks.acquire("a").await.unwrap();
    assert_eq!(status_and_minutes(&layer).await, (409, 2));
    let layer = layer.wait(minutes(3));
    assert_eq!(status_and_minutes(&layer).await, (409, 3));
    let layer = layer.options(LockOptions::new().wait(minutes(4)));
    assert_eq!(status_and_minutes(&layer).await, (409, 3));
}

#[tokio::test(start_paused = true)]
async fn default_max_hold_ends_a_handler_even_with_a_longer_lease() {
    let locks = tenure_tokio::memory().with_defaults(LockOptions::new().max_hold(minutes(1)));
    let layer = LockLayer::new(locks, "a").lease(minutes(2));
    let answer = tokio::time::timeout(minutes(2), call(&layer, pending)).await;
    assert_eq!(answer.unwrap().status(), 500);
}
