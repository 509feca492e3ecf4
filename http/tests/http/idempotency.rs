//! Tests of `IdempotencyLayer`. Most use the store in memory and virtual time.

mod in_transaction;
mod inner_refusals;

use crate::common;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any, post};
use axum::{Extension, Router};
use bytes::Bytes;
use common::{Answer, VERSIONS, Work, send, serve, with_timeout};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt, Full};
use sha2::{Digest, Sha256};
use tenure_client::once::MAX_RESULT_SIZE;
use tenure_client::{Config, Error, LockOptions, Locks};
use tenure_http::{
    HeldLock, HoldUntil, IdempotencyKey, IdempotencyLayer, LockLayer, OnRetry, RequestBody,
};
use tenure_support::{Attempted, Cut, Proxy, Server, ServerVersion, assert_in_time};
use tenure_tokio::memory;
use tokio::time::sleep;
use tower::{Layer, ServiceExt, service_fn};
use tower_http::catch_panic::CatchPanicLayer;

const DAY: Duration = Duration::from_hours(24);
const SECOND: Duration = Duration::from_secs(1);
/// The name of the key `k` of the user `ann`, from `printf '%s\n%s' k ann | sha256sum`.
const NAME: &str = "idempotency:cffacda8a55f2a1f793fad406afcf2c82e0814223a74d5c46d853f5b428715bb";

fn user(request: &Parts) -> Option<String> {
    Some(request.headers.get("user")?.to_str().ok()?.into())
}

fn layer(locks: &Locks) -> IdempotencyLayer {
    IdempotencyLayer::may_repeat(locks.clone(), DAY, user)
}

fn for_payments(locks: &Locks) -> IdempotencyLayer {
    IdempotencyLayer::for_payments(locks.clone(), DAY, user)
}

/// A handler that does the work, and then answers with what `respond` makes of the number of the
/// run.
fn handler<R: IntoResponse + 'static>(
    work: &Work,
    respond: impl Fn(usize) -> R + Clone + Send + Sync + 'static,
) -> MethodRouter {
    let work = work.clone();
    any(move || async move {
        work.run().await;
        respond(work.starts())
    })
}

/// Work that does not wait for the test.
fn quick_work() -> Work {
    let work = Work::default();
    (0..100).for_each(|_| work.finish_one());
    work
}

fn app<R: IntoResponse + 'static>(
    layer: IdempotencyLayer,
    respond: impl Fn(usize) -> R + Clone + Send + Sync + 'static,
) -> Router {
    Router::new().fallback(handler(&quick_work(), respond).layer(layer))
}

fn numbered(run: usize) -> String {
    format!("run {run}")
}

/// Returns `POST /pay` by the user `ann` with the key `k`.
fn pay() -> Request<Body> {
    let request = Request::post("/pay").header("user", "ann");
    let request = request.header("idempotency-key", "k");
    request.body(Body::empty()).unwrap()
}

/// Returns [`pay`] with these values in place of one of its headers.
fn pay_with(header: &'static str, values: &[&str]) -> Request<Body> {
    let mut request = pay();
    request.headers_mut().remove(header);
    for value in values {
        let value = HeaderValue::from_bytes(value.as_bytes()).unwrap();
        request.headers_mut().append(header, value);
    }
    request
}

fn pay_at(method: &str, path: &str, body: &'static str) -> Request<Body> {
    let mut request = pay().map(|_| body.into());
    *request.method_mut() = method.parse().unwrap();
    *request.uri_mut() = path.parse().unwrap();
    request
}

fn ask(app: &Router, request: Request<Body>) -> impl Future<Output = Answer> + use<> {
    let response = app.clone().oneshot(request);
    async {
        let (parts, body) = with_timeout(response).await.unwrap().into_parts();
        let collected = body.collect().await.ok();
        Answer {
            status: parts.status,
            headers: parts.headers,
            trailers: collected.as_ref().and_then(|body| body.trailers().cloned()),
            body: collected.map(|body| body.to_bytes()),
        }
    }
}

/// Returns the status, and the code of a refusal or else the body.
fn summary(answer: &Answer) -> String {
    let is = |name, value: &str| answer.headers.get(name).is_some_and(|found| found == value);
    let text = match is("content-type", "application/problem+json") {
        true => answer.code(),
        false => String::from_utf8_lossy(answer.body.as_ref().unwrap()).into(),
    };
    let again = if is("idempotent-replayed", "true") {
        " again"
    } else {
        ""
    };
    format!("{} {text}{again}", answer.status.as_u16())
}

async fn see(app: &Router, request: Request<Body>) -> String {
    summary(&ask(app, request).await)
}

/// Sends a request, and leaves when its handler has started.
async fn leave(app: &Router, work: &Work, request: Request<Body>) {
    tokio::select! {
        answer = ask(app, request) => panic!("{answer:?}"),
        () = work.started() => {}
    }
}

/// A body with these frames, and with this size if that is known.
struct Frames(VecDeque<io::Result<Frame<Bytes>>>, Option<u64>);

impl http_body::Body for Frames {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match self.0.pop_front() {
            None => Poll::Ready(None),
            Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
            frame => Poll::Ready(frame),
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.1.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

/// Returns a body with the data `abc` and one more frame. With `WouldBlock`, it never ends.
fn abc(then: Result<Frame<Bytes>, io::ErrorKind>, size: Option<u64>) -> Body {
    let frames = [Ok(Frame::data("abc".into())), then.map_err(Into::into)];
    Body::new(Frames(frames.into(), size))
}

#[tokio::test(start_paused = true)]
async fn retry_gets_409_while_the_first_request_runs_and_then_its_response_until_it_expires() {
    let (locks, work) = (memory(), Work::default());
    let app = Router::new().route("/pay", handler(&work, numbered).layer(layer(&locks)));
    let first = tokio::spawn(ask(&app, pay()));
    work.started().await;
    let early = ask(&app, pay()).await;
    assert_eq!(summary(&early), "409 Idempotency.InProgress");
    assert_eq!(early.headers["retry-after"], "5");
    assert!(locks.last_run(NAME).await.unwrap().is_none());
    work.finish_one();
    assert_eq!(summary(&first.await.unwrap()), "200 run 1");
    sleep(DAY - SECOND).await;
    assert_eq!(see(&app, pay()).await, "200 run 1 again");
    sleep(2 * SECOND).await;
    work.finish_one();
    assert_eq!(see(&app, pay()).await, "200 run 2");
}

#[tokio::test(start_paused = true)]
async fn response_that_is_too_large_to_store_keeps_its_length() {
    let size = 2 * MAX_RESULT_SIZE;
    let app = app(layer(&memory()), move |_| "a".repeat(size));
    let response = app.oneshot(pay()).await.unwrap();
    let hint = http_body::Body::size_hint(response.body());
    assert_eq!(hint.exact(), Some(size as u64));
}

#[tokio::test(start_paused = true)]
async fn key_is_required_and_may_be_quoted() {
    let app = app(layer(&memory()), numbered);
    let with = |keys: &[&str]| see(&app, pay_with("idempotency-key", keys));
    let long = "k".repeat(256);
    for key in [
        "", "\"\"", "\"", "\"k", "\"k\"k\"", "\"k\\\"", "\"\\k\"", "k, k", "k,k", "k,k,k",
        "a,b,a,b", "k\tk", "ä", &long,
    ] {
        assert_eq!(with(&[key]).await, "400 Idempotency.InvalidKey", "{key}");
    }
    assert_eq!(with(&[]).await, "400 Idempotency.InvalidKey");
    assert_eq!(with(&["k", "k"]).await, "400 Idempotency.InvalidKey");
    assert_eq!(with(&[r#"a"\"#]).await, "200 run 1");
    assert_eq!(with(&[r#""a\"\\""#]).await, "200 run 1 again");
    assert_eq!(with(&[&long[1..]]).await, "200 run 2");
    assert_eq!(
        with(&[&format!("\"{}\"", &long[1..])]).await,
        "200 run 2 again"
    );
    assert_eq!(with(&["\"a b\""]).await, "200 run 3");
    assert_eq!(with(&["a,ab"]).await, "200 run 4");
    assert_eq!(with(&["a,b,a"]).await, "200 run 5");
}

#[tokio::test(start_paused = true)]
async fn safe_methods_and_requests_without_an_optional_key_always_run() {
    let locks = memory();
    let required = app(layer(&locks), numbered);
    assert_eq!(see(&required, pay_at("GET", "/pay", "")).await, "200 run 1");
    assert_eq!(see(&required, pay_at("GET", "/pay", "")).await, "200 run 2");
    assert_eq!(see(&required, Request::default()).await, "200 run 3");
    let optional = app(layer(&locks).optional(), numbered);
    let with = |keys: &[&str]| see(&optional, pay_with("idempotency-key", keys));
    assert_eq!(with(&[]).await, "200 run 1");
    assert_eq!(with(&[]).await, "200 run 2");
    assert_eq!(with(&[""]).await, "400 Idempotency.InvalidKey");
    assert_eq!(with(&["k"]).await, "200 run 3");
    assert_eq!(with(&["k"]).await, "200 run 3 again");
}

#[tokio::test(start_paused = true)]
async fn request_that_is_too_large_is_refused_before_it_ends() {
    let locks = memory();
    let echo = |limit| {
        let echo = post(async |body: Body| body);
        Router::new().route(
            "/pay",
            echo.route_layer(layer(&locks).max_request_size(limit)),
        )
    };
    let endless = |_| abc(Err(io::ErrorKind::WouldBlock), None);
    let announced = pay_with("content-length", &["6"]).map(endless);
    assert_eq!(
        see(&echo(5), announced).await,
        "413 Idempotency.RequestTooLarge"
    );
    let exceeded = ask(&echo(2), pay().map(endless)).await;
    assert_eq!(exceeded.status, 413);
    assert!(exceeded.problem("detail").to_string().contains("2 bytes"));
    let broken = pay().map(|_| abc(Err(io::ErrorKind::BrokenPipe), None));
    assert_eq!(
        see(&echo(5), broken).await,
        "400 Idempotency.RequestIncomplete"
    );

    // A body at the limit reaches the handler, and its response the client, with their trailers.
    let trailers = HeaderMap::from_iter([(http::header::ETAG, HeaderValue::from(1))]);
    let request = pay().map(|_| abc(Ok(Frame::trailers(trailers.clone())), None));
    let answer = ask(&echo(3), request).await;
    assert_eq!(summary(&answer), "200 abc");
    assert_eq!(answer.trailers, Some(trailers));
}

#[tokio::test(start_paused = true)]
async fn once_rule_4_error_panic_and_time_limit_free_the_key() {
    let locks = memory();
    let failing = service_fn(async |_| Err::<Response, _>("failed"));
    let failed = layer(&locks).layer(failing).oneshot(pay()).await;
    assert_eq!(failed.err(), Some("failed"));
    let panicking =
        app::<()>(layer(&locks), |_| panic!("on purpose")).layer(CatchPanicLayer::new());
    assert_eq!(ask(&panicking, pay()).await.status, 500);
    let slow = handler(&Work::default(), numbered).layer(layer(&locks).time_limit(SECOND));
    let slow = Router::new().route("/pay", slow);
    assert_eq!(see(&slow, pay()).await, "500 DistributedLock.TimeLimit");
    assert_eq!(see(&app(layer(&locks), numbered), pay()).await, "200 run 1");
}

#[tokio::test(start_paused = true)]
async fn handler_that_was_cancelled_does_not_run_again_with_at_most_once() {
    let (locks, work) = (memory(), Work::default());
    let at_most_once = LockOptions::new().at_most_once();
    let by_default = layer(&locks.clone().with_defaults(at_most_once.clone()));
    let slow = handler(&Work::default(), numbered).layer(by_default.time_limit(SECOND));
    let slow = Router::new().route("/pay", slow);
    assert_eq!(see(&slow, pay()).await, "500 DistributedLock.TimeLimit");
    assert_eq!(see(&slow, pay()).await, "410 Idempotency.Interrupted");
    assert!(locks.forget(NAME).await.unwrap());

    let once = layer(&locks).options(at_most_once);
    let failing = app(once.clone(), |_| StatusCode::BAD_GATEWAY);
    assert_eq!(ask(&failing, pay()).await.status, 502);
    let lock = LockLayer::new(locks.clone(), "order").time_limit(SECOND);
    let app = Router::new().route("/pay", handler(&work, numbered));
    let app = app.route_layer(lock).route_layer(once);
    assert_eq!(see(&app, pay()).await, "500 DistributedLock.TimeLimit");
    assert_eq!(see(&app, pay()).await, "410 Idempotency.Interrupted");
    assert!(locks.forget(NAME).await.unwrap());
    work.finish_one();
    assert_eq!(see(&app, pay()).await, "200 run 2");
}

/// Returns the layer alone, outside a `LockLayer`, and inside one.
fn arrangements(once: &IdempotencyLayer, lock: &LockLayer, work: &Work) -> [Router; 3] {
    let app = || Router::new().route("/pay", handler(work, numbered));
    [
        app().route_layer(once.clone()),
        app().route_layer((once.clone(), lock.clone())),
        app().route_layer((lock.clone(), once.clone())),
    ]
}

#[tokio::test(start_paused = true)]
async fn once_rule_5_handler_keeps_its_locks_and_stores_its_response_after_the_client_has_left() {
    for index in 0..3 {
        let (locks, work) = (memory(), Work::default());
        let lock = LockLayer::new(locks.clone(), "order");
        let app = &arrangements(&layer(&locks), &lock, &work)[index];
        leave(app, &work, pay()).await;
        sleep(60 * SECOND).await;
        assert_eq!(ask(app, pay()).await.status, 409);
        let is_taken = locks.try_acquire("order").await.holder().is_some();
        assert_eq!(is_taken, index > 0);
        work.finish_one();
        sleep(SECOND).await;
        assert_eq!(see(app, pay()).await, "200 run 1 again");
        assert!(locks.try_acquire("order").await.holder().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn loss_of_either_lock_cancels_the_handler() {
    for (index, lost) in [(1, NAME), (1, "order"), (2, NAME), (2, "order")] {
        let (locks, work) = (memory(), Work::default());
        let lock = LockLayer::new(locks.clone(), "order");
        let app = &arrangements(&layer(&locks), &lock, &work)[index];
        let first = tokio::spawn(ask(app, pay()));
        work.started().await;
        locks.force_release(lost).await.unwrap();
        assert_eq!(summary(&first.await.unwrap()), "500 DistributedLock.Lost");
        work.ended().await;
        sleep(60 * SECOND).await;
        work.finish_one();
        assert_eq!(see(app, pay()).await, "200 run 2");
    }
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_a_request_without_a_client_and_refuses_new_keys() {
    let (locks, work) = (memory(), Work::default());
    let app = Router::new().route("/pay", handler(&work, numbered).layer(layer(&locks)));
    leave(&app, &work, pay()).await;
    let drain = tokio::spawn(locks.drain(DAY));
    let refused = see(&app, pay_with("idempotency-key", &["new"])).await;
    assert_eq!(refused, "503 DistributedLock.Unavailable");
    sleep(60 * SECOND).await;
    assert!(!drain.is_finished());
    work.finish_one();
    assert!(drain.await.unwrap().finished);
}

#[tokio::test(start_paused = true)]
async fn once_rule_6_may_repeat_remembers_no_failure() {
    let statuses = |run: usize| {
        let status = StatusCode::from_u16([502, 429, 402, 303][run - 1]).unwrap();
        (status, numbered(run))
    };
    let default = app(layer(&memory()), statuses);
    for expected in [
        "502 run 1",
        "429 run 2",
        "402 run 3",
        "303 run 4",
        "303 run 4 again",
    ] {
        assert_eq!(see(&default, pay()).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn once_rule_6_refusals_of_inner_layers_are_never_remembered() {
    let locks = memory();
    let (once, lock) = (for_payments(&locks), LockLayer::new(locks.clone(), "order"));
    let [alone, app, _] = arrangements(&once, &lock, &quick_work());
    let twice = alone.route_layer(once.on_reject(|why| Response::new(why.detail.clone())));
    assert_eq!(
        see(&twice, pay()).await,
        "500 DistributedLock.Misconfigured"
    );
    let order = locks.acquire("order").await.unwrap();
    assert_eq!(see(&app, pay()).await, "409 DistributedLock.AlreadyHeld");
    order.release().await.unwrap();
    assert_eq!(see(&app, pay()).await, "200 run 1");
    assert!(
        see(&twice, pay_with("user", &[]))
            .await
            .starts_with("200 An Idempotency-Key belongs")
    );
}

#[tokio::test(start_paused = true)]
async fn once_rule_8_each_caller_has_its_own_keys() {
    let app = app(layer(&memory()), numbered);
    let pairs = [
        ("ann", "k"),
        ("bob", "k"),
        ("a:b", "c"),
        ("a", "b:c"),
        ("b", "c:a"),
        ("ab", "c"),
        ("a", "bc"),
        ("b", "ca"),
    ];
    for again in ["", " again"] {
        for (run, (user, key)) in (1..).zip(pairs) {
            let mut request = pay_with("user", &[user]);
            request
                .headers_mut()
                .insert("idempotency-key", key.parse().unwrap());
            assert_eq!(see(&app, request).await, format!("200 run {run}{again}"));
        }
    }
    for nobody in [&[][..], &[""]] {
        assert_eq!(
            see(&app, pay_with("user", nobody)).await,
            "400 Idempotency.MissingScope"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn once_rule_9_key_is_bound_to_method_path_and_body() {
    let app = app(layer(&memory()), numbered);
    assert_eq!(see(&app, pay_at("POST", "/pay", "5")).await, "200 run 1");
    for (method, path, body) in [
        ("PUT", "/pay", "5"),
        ("POST", "/refund", "5"),
        ("POST", "/pay?a", "5"),
        ("POST", "/pay", "6"),
        ("POST", "/pay5", ""),
    ] {
        assert_eq!(
            see(&app, pay_at(method, path, body)).await,
            "422 Idempotency.KeyReused"
        );
    }
    assert_eq!(
        see(&app, pay_at("POST", "/pay", "5")).await,
        "200 run 1 again"
    );
}

#[cfg(feature = "axum")]
#[tokio::test(start_paused = true)]
async fn once_rule_9_key_is_bound_to_the_whole_path_of_a_nested_route() {
    let account = Router::new().route("/pay", post(async || "paid").route_layer(layer(&memory())));
    let app = Router::new().nest("/{account}", account);
    assert_eq!(see(&app, pay_at("POST", "/1/pay", "")).await, "200 paid");
    assert_eq!(
        see(&app, pay_at("POST", "/2/pay", "")).await,
        "422 Idempotency.KeyReused"
    );
}

#[tokio::test(start_paused = true)]
async fn once_rule_10_status_and_headers_are_replayed_but_no_credentials() {
    let kept = [
        ("location", "https://a/1"),
        ("link", "<a>"),
        ("link", "<b>"),
        ("etag", ""),
        ("content-type", "a/b"),
        ("x-id", "ä"),
        ("operation-location", "/jobs/1"),
        ("vary", "accept"),
        ("authorization", "chosen"),
    ];
    let others = [
        ("set-cookie", "a=b"),
        ("date", "today"),
        ("connection", "close, X-Hop"),
        ("x-hop", "1"),
        ("keep-alive", "timeout=5"),
        ("x-token", "secret"),
    ];
    let layer = layer(&memory()).replay_header(HeaderName::from_static("authorization"));
    let app = app(layer, move |_| {
        let headers = kept.iter().chain(&others);
        let head = headers.fold(Response::builder(), |head, (name, value)| {
            let mut value = HeaderValue::from_bytes(value.as_bytes()).unwrap();
            value.set_sensitive(value == "secret");
            head.header(*name, value)
        });
        head.status(201)
            .body(Body::from(&b"\n\n\xff\0"[..]))
            .unwrap()
    });
    let mut first = ask(&app, pay()).await;
    for (name, _) in others {
        first.headers.remove(name).unwrap();
    }
    first
        .headers
        .insert("idempotent-replayed", "true".parse().unwrap());
    assert_eq!(ask(&app, pay()).await, first);
}

#[tokio::test(start_paused = true)]
async fn once_rule_11_response_that_is_large_a_stream_or_broken_counts_as_done() {
    /// A body, and how many bytes of it the first client gets.
    type Case = (fn() -> Body, Option<usize>);
    let cases: [Case; 4] = [
        (
            || vec![0; MAX_RESULT_SIZE + 1].into(),
            Some(MAX_RESULT_SIZE + 1),
        ),
        (|| vec![0; MAX_RESULT_SIZE].into(), Some(MAX_RESULT_SIZE)),
        (|| abc(Ok(Frame::data("d".into())), None), Some(4)),
        (|| abc(Err(io::ErrorKind::BrokenPipe), Some(4)), None),
    ];
    for (body, size) in cases {
        let app = app(layer(&memory()), move |_| body());
        assert_eq!(ask(&app, pay()).await.body.map(|body| body.len()), size);
        assert_eq!(see(&app, pay()).await, "410 Idempotency.ResponseNotKept");
        assert_eq!(ask(&app, pay_at("POST", "/other", "")).await.status, 422);
    }
}

/// A stream that does its work when it is polled, and then has one frame.
struct Lazy(Option<Pin<Box<dyn Future<Output = ()> + Send>>>);

impl http_body::Body for Lazy {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(work) = &mut self.0 {
            std::task::ready!(work.as_mut().poll(cx));
        }
        Poll::Ready(self.0.take().map(|_| Ok(Frame::data("end".into()))))
    }
}

fn lazy(work: impl Future<Output = ()> + Send + 'static) -> Body {
    Body::new(Lazy(Some(Box::pin(work))))
}

#[tokio::test(start_paused = true)]
async fn stream_keeps_its_locks_and_is_finished_without_its_client() {
    for until in [HoldUntil::Head, HoldUntil::Body] {
        let (locks, work) = (memory(), Work::default());
        let inner = work.clone();
        let app = app(layer(&locks), move |_| {
            let work = inner.clone();
            lazy(async move { work.run().await })
        });
        let outer = LockLayer::new(locks.clone(), "order").hold_until(until);
        drop(app.clone().layer(outer).oneshot(pay()).await);
        sleep(60 * SECOND).await;
        assert_eq!(see(&app, pay()).await, "409 Idempotency.InProgress");
        let is_taken = locks.try_acquire("order").await.holder().is_some();
        assert_eq!(is_taken, until == HoldUntil::Body);
        work.finish_one();
        sleep(SECOND).await;
        assert_eq!(see(&app, pay()).await, "410 Idempotency.ResponseNotKept");
        assert_eq!(work.starts(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn stream_that_breaks_off_is_neither_done_nor_repeated() {
    let bodies: [fn() -> Body; 4] = [
        || abc(Err(io::ErrorKind::BrokenPipe), None),
        || abc(Err(io::ErrorKind::WouldBlock), None),
        || lazy(async { panic!("on purpose") }),
        // This one only waits for its client.
        || abc(Ok(Frame::data("d".into())), None),
    ];
    for body in bodies {
        for layer in [layer(&memory()), layer(&memory()).time_limit(SECOND)] {
            let app = app(layer, move |_| body());
            let unread = app.clone().oneshot(pay()).await.unwrap();
            sleep(700 * SECOND).await;
            assert_eq!(see(&app, pay()).await, "410 Idempotency.Interrupted");
            assert!(unread.collect().await.is_err());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn stream_that_loses_its_lock_is_not_repeated() {
    let locks = memory();
    let app = app(layer(&locks), |_| lazy(std::future::pending()));
    let _unread = app.clone().oneshot(pay()).await.unwrap();
    let (name, _) = locks.list("").await.unwrap().names.remove(0);
    locks.force_release(name).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(see(&app, pay()).await, "410 Idempotency.Interrupted");
}

#[tokio::test(start_paused = true)]
async fn for_payments_replays_errors_panics_and_time_limits() {
    let safe = || for_payments(&memory());
    let slow = || Router::new().route("/pay", handler(&Work::default(), numbered));
    let limit = || LockLayer::new(memory(), "order").time_limit(SECOND);
    let late = "500 DistributedLock.TimeLimit";
    for (app, expected) in [
        (app(safe(), |_| (StatusCode::BAD_GATEWAY, "no")), "502 no"),
        (
            app::<()>(safe(), |_| panic!("on purpose")),
            "500 Idempotency.HandlerFailed",
        ),
        (slow().layer(safe().time_limit(SECOND)), late),
        (slow().layer((safe(), limit())), late),
        (slow().layer((limit(), safe())), late),
    ] {
        assert_eq!(see(&app, pay()).await, expected);
        sleep(SECOND).await;
        assert_eq!(see(&app, pay()).await, format!("{expected} again"));
        sleep(SECOND).await;
        assert_eq!(ask(&app, pay_at("POST", "/pay", "6")).await.status, 422);
    }
    let (once, failing) = (safe(), service_fn(async |_| Err::<Response, _>("failed")));
    assert!(once.layer(failing).oneshot(pay()).await.is_err());
    assert_eq!(
        see(&app(once, numbered), pay()).await,
        "500 Idempotency.HandlerFailed again"
    );
}

#[tokio::test(start_paused = true)]
async fn for_payments_does_not_repeat_a_handler_that_has_lost_its_lock() {
    let (locks, work) = (memory(), Work::default());
    let once = for_payments(&locks)
        .options(LockOptions::new())
        .lease(SECOND);
    let app = Router::new().route("/pay", handler(&work, numbered).layer(once));
    leave(&app, &work, pay()).await;
    locks.force_release(NAME).await.unwrap();
    sleep(2 * SECOND).await;
    assert_eq!(see(&app, pay()).await, "410 Idempotency.Interrupted");
}

#[tokio::test(start_paused = true)]
async fn handler_decides_whether_its_response_is_final() {
    for layer in [layer(&memory()), for_payments(&memory())] {
        let app = app(layer, |run| {
            let on_retry = [OnRetry::RunAgain, OnRetry::Replay][run - 1];
            #[cfg(not(feature = "axum"))]
            let on_retry = Extension(on_retry);
            (StatusCode::BAD_GATEWAY, on_retry, numbered(run))
        });
        for expected in ["502 run 1", "502 run 2", "502 run 2 again"] {
            assert_eq!(see(&app, pay()).await, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retry_waits_for_the_first_response() {
    let work = Work::default();
    let once = for_payments(&memory()).wait(5 * SECOND).max_waiting(1);
    let app = Router::new().route("/pay", handler(&work, numbered).layer(once));
    leave(&app, &work, pay()).await;
    assert_eq!(see(&app, pay()).await, "409 Idempotency.InProgress");
    let waiting = tokio::spawn(ask(&app, pay()));
    sleep(SECOND).await;
    assert_eq!(see(&app, pay()).await, "409 Idempotency.InProgress");
    work.finish_one();
    assert_eq!(summary(&waiting.await.unwrap()), "200 run 1 again");
}

#[tokio::test(start_paused = true)]
async fn upload_with_a_new_boundary_is_a_replay() {
    let upload = |parameter: &str, data: &str| {
        let kind = format!("multipart/form-data; Boundary={parameter}; charset=utf-8");
        let body = format!("--@\r\nContent-Type: a/b\r\n\r\n{data}\r\n--@--\r\n");
        let body = body.replace('@', parameter.trim_matches('"'));
        pay_with("content-type", &[&kind]).map(|_| body.into())
    };
    let locks = memory();
    let new = app(layer(&locks), numbered);
    assert_eq!(see(&new, upload("a", "12")).await, "200 run 1");
    assert_eq!(see(&new, upload("\"b=c\"", "12")).await, "200 run 1 again");
    for other in ["13", "1--@2", "1\r\n--@2"] {
        assert_eq!(ask(&new, upload("a", other)).await.status, 422);
    }

    locks.forget(NAME).await.unwrap();
    // Format 4 also has records with the fingerprint of the body as it was sent.
    let old = layer(&locks).fingerprint(|_, body| Some(body.into()));
    let old = app(old, |_| "old");
    assert_eq!(see(&old, upload("a", "12")).await, "200 old");
    assert_eq!(see(&new, upload("a", "12")).await, "200 old again");
}

#[tokio::test(start_paused = true)]
async fn grpc_call_with_a_key_is_refused_with_a_status_that_its_client_shows() {
    let app = app(for_payments(&memory()).optional(), numbered);
    for kind in ["application/grpc", "application/grpc+proto"] {
        let refused = ask(&app, pay_with("content-type", &[kind])).await;
        assert_eq!(summary(&refused), "500 DistributedLock.Misconfigured");
        assert_eq!(refused.headers["grpc-status"], "12");
    }
    let mut without_key = pay_with("content-type", &["application/grpc"]);
    without_key.headers_mut().remove("idempotency-key");
    assert_eq!(see(&app, without_key).await, "200 run 1");
    let web = pay_with("content-type", &["application/grpc-web"]);
    assert_eq!(see(&app, web).await, "200 run 2");
}

#[tokio::test(start_paused = true)]
async fn refusal_of_a_retry_speaks_only_of_that_attempt() {
    let locks = memory();
    let app = app(layer(&locks), numbered);
    assert_eq!(see(&app, pay()).await, "200 run 1");
    let reused = ask(&app, pay_at("POST", "/pay", "6")).await;
    assert!(locks.drain(SECOND).await.finished);
    for answer in [reused, ask(&app, pay()).await] {
        let detail = answer.problem("detail").to_string();
        assert!(detail.contains("This attempt did not run"), "{detail}");
    }
}

#[tokio::test(start_paused = true)]
async fn result_of_the_handler_is_bound_to_its_request_without_the_record_of_the_layer() {
    let (locks, work) = (memory(), quick_work());
    let (store, effect) = (locks.clone(), work.clone());
    let handler = post(|Extension(key): Extension<IdempotencyKey>| async move {
        let paid = store.once(key.name(), key.keep(), |_| async {
            effect.run().await;
            Ok::<_, Error>(key.bind(numbered(effect.starts())))
        });
        key.check(paid.await.unwrap()).unwrap_or_default()
    });
    let app = Router::new().route("/pay", handler.layer(layer(&locks)));
    assert_eq!(see(&app, pay()).await, "200 run 1");
    assert!(locks.forget(NAME).await.unwrap());
    assert_eq!(
        see(&app, pay_at("POST", "/pay", "6")).await,
        "422 Idempotency.KeyReused"
    );
    assert_eq!(see(&app, pay()).await, "200 run 1 again");
    assert_eq!(see(&app, pay_with("user", &["bob"])).await, "200 run 2");

    let stored = locks.once(format!("{NAME}:work"), DAY, async |_| {
        Ok::<_, Error>(vec![])
    });
    let expected = [b"tf1:", &Sha256::digest("POST\n/pay\n")[..], b"run 1"].concat();
    assert_eq!(stored.await.unwrap().value, expected);
}

#[tokio::test(start_paused = true)]
async fn handler_gets_the_lock_of_its_key_unless_the_route_has_another() {
    let name = post(async |Extension(lock): Extension<HeldLock>| lock.name().to_vec());
    let app = || {
        Router::new()
            .route("/pay", name.clone())
            .layer(layer(&memory()))
    };
    assert_eq!(see(&app(), pay()).await, format!("200 {NAME}"));
    let locked = app().layer(LockLayer::new(memory(), "order"));
    assert_eq!(see(&locked, pay()).await, "200 order");
}

#[tokio::test(start_paused = true)]
async fn work_that_outlives_its_handler_keeps_the_key() {
    let handler = post(async |Extension(lock): Extension<HeldLock>| {
        let thread = lock.keep_for(|_| ());
        let _ = tokio::spawn(async {
            sleep(15 * SECOND).await;
            drop(thread);
        })
        .await;
    });
    let app = Router::new().route("/pay", handler.layer(layer(&memory()).time_limit(SECOND)));
    assert_eq!(see(&app, pay()).await, "500 DistributedLock.TimeLimit");
    assert_eq!(see(&app, pay()).await, "409 Idempotency.InProgress");
}

#[tokio::test(start_paused = true)]
async fn drain_admits_the_requests_of_a_handler_and_its_body_under_either_layer() {
    for has_key in [false, true] {
        let (locks, work) = (memory(), Work::default());
        let (inner, gate) = (locks.clone(), work.clone());
        let handler = post(|| async move {
            gate.run().await;
            let mail = inner.once("mail", DAY, |_| async { Ok::<_, Error>(()) });
            mail.await.unwrap();
            lazy(async move { drop(inner.acquire("second").await.unwrap()) })
        });
        let app = Router::new().route("/pay", handler);
        let app = match has_key {
            true => app.layer(layer(&locks)),
            false => app.layer(LockLayer::new(locks.clone(), "order")),
        };
        let answer = tokio::spawn(ask(&app, pay()));
        work.started().await;
        let drain = tokio::spawn(locks.drain(DAY));
        sleep(SECOND).await;
        work.finish_one();
        assert_eq!(summary(&answer.await.unwrap()), "200 end");
        assert!(drain.await.unwrap().finished);
    }
}

/// Returns the result of the key `k`, after storing this one if there is none.
async fn stored(locks: &Locks, result: &[u8]) -> Vec<u8> {
    let result = locks.once(NAME, DAY, async |_| Ok::<_, Error>(result.to_vec()));
    result.await.unwrap().value
}

#[tokio::test(start_paused = true)]
async fn stored_format_is_stable_and_an_unknown_one_never_runs_again() {
    let fingerprint = Sha256::digest("POST\n/pay\n");
    for (version, expected) in [
        ("th1:", "201 old again"),
        ("th2:", "410 Idempotency.ResponseNotKept"),
    ] {
        let locks = memory();
        stored(
            &locks,
            &[version.as_bytes(), &fingerprint, b"201\netag:1\n\nold"].concat(),
        )
        .await;
        assert_eq!(see(&app(layer(&locks), numbered), pay()).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn once_rule_15_endpoint_can_store_only_that_it_is_done() {
    let locks = memory();
    let app = app(layer(&locks).store_only_done(), |_| {
        ([("location", "/secret")], "secret")
    });
    assert_eq!(see(&app, pay()).await, "200 secret");
    assert_eq!(see(&app, pay()).await, "410 Idempotency.ResponseNotKept");
    let fingerprint = Sha256::digest("POST\n/pay\n");
    assert_eq!(
        stored(&locks, b"").await,
        [b"th1:", &fingerprint[..]].concat()
    );
}

#[tokio::test(start_paused = true)]
async fn layer_works_without_axum() {
    let echo = service_fn(async |request: Request<RequestBody<Full<Bytes>>>| {
        Ok::<_, Infallible>(Response::new(request.into_body()))
    });
    let service = layer(&memory()).layer(echo);
    for is_replay in [false, true] {
        let response = service
            .clone()
            .oneshot(pay().map(|_| Full::from("5")))
            .await
            .unwrap();
        assert_eq!(
            response.headers().contains_key("idempotent-replayed"),
            is_replay
        );
        assert_eq!(response.collect().await.unwrap().to_bytes(), "5");
    }
}

#[tokio::test]
async fn once_rule_12_replicas_share_responses_and_refuse_without_their_store() {
    for kind in ServerVersion::selected().into_iter().take(1) {
        let (server, work) = (Server::start(kind, &[]).unwrap(), quick_work());
        let config = Config::from_url(&server.url()).unwrap();
        let mut replicas = Vec::new();
        for version in VERSIONS {
            let locks = tenure_tokio::connect_lazily(&config).unwrap();
            let app = Router::new().route("/pay", handler(&work, numbered).layer(layer(&locks)));
            replicas.push((version, serve(app).await));
        }
        let see = async |replica: usize, key| {
            let (version, address) = replicas[replica];
            let mut request = pay_with("idempotency-key", &[key]).map(|_| Full::from("5"));
            *request.uri_mut() = format!("http://{address}/pay").parse().unwrap();
            summary(&send(version, address, request).await.unwrap())
        };
        assert_eq!(see(0, "k").await, "200 run 1");
        assert_eq!(see(1, "k").await, "200 run 1 again");

        // A replica that shuts down stores the response of a client that has left.
        let (locks, slow) = (
            tenure_tokio::connect_lazily(&config).unwrap(),
            Work::default(),
        );
        let app = Router::new().route("/pay", handler(&slow, |_| "late").layer(layer(&locks)));
        leave(
            &app,
            &slow,
            pay_with("idempotency-key", &["left"]).map(|_| "5".into()),
        )
        .await;
        let drain = locks.drain(DAY);
        slow.finish_one();
        assert!(with_timeout(drain).await.finished);
        assert_eq!(see(0, "left").await, "200 late again");

        server.kill();
        assert_eq!(see(0, "k").await, "503 DistributedLock.Unavailable");
        assert_eq!(see(1, "new").await, "503 DistributedLock.Unavailable");
        assert_eq!(work.starts(), 1);
    }
}

#[tokio::test]
async fn response_is_stored_after_an_outage_that_outlasts_the_request() {
    for kind in ServerVersion::selected().into_iter().take(1) {
        let (server, work) = (Server::start(kind, &[]).unwrap(), Work::default());
        let proxy = Proxy::start(server.addr()).unwrap();
        let locks = tenure_tokio::connect_lazily(&Config::from_url(&proxy.url()).unwrap()).unwrap();
        let once = layer(&locks).lease(300 * SECOND).wait(15 * SECOND);
        let app = Router::new().route("/pay", handler(&work, numbered).layer(once));
        let first = tokio::spawn(app.clone().oneshot(pay()));
        work.started().await;
        proxy.refuse(true);
        proxy.cut(Cut::Reset);
        (0..2).for_each(|_| work.finish_one());
        let first = tokio::time::timeout(60 * SECOND, first).await;
        assert_eq!(first.unwrap().unwrap().unwrap().status(), 200);
        proxy.refuse(false);
        let retry = ask(&app, pay()).await;
        assert_in_time!(retry.status == 200, "{retry:?}");
        assert_eq!(summary(&retry), "200 run 1 again");
    }
}
