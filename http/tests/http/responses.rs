//! Tests that the lock does not change a response, whatever its shape, and that it is released
//! afterwards.

use crate::common;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, Request, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use common::{VERSIONS, open, request, send, serve, with_timeout};
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use tenure_client::Locks;
use tenure_http::LockLayer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tower::ServiceExt;
use tower_http::catch_panic::CatchPanicLayer;
use tower_http::compression::CompressionLayer;

/// What a body does next.
#[derive(Clone)]
enum Step {
    Data(&'static str),
    Trailers,
    Fail,
    Panic,
    /// Sends data forever.
    Repeat,
}

/// A body that follows a script, and may declare its length.
struct Script {
    steps: VecDeque<Step>,
    length: Option<u64>,
}

fn script(steps: impl Into<VecDeque<Step>>) -> Body {
    Body::new(Script {
        steps: steps.into(),
        length: None,
    })
}

impl http_body::Body for Script {
    type Data = Bytes;
    type Error = &'static str;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, &'static str>>> {
        Poll::Ready(match self.steps.pop_front() {
            None => None,
            Some(Step::Data(text)) => Some(Ok(Frame::data(text.into()))),
            Some(Step::Trailers) => {
                let mut trailers = HeaderMap::new();
                trailers.insert("checksum", "42".parse().unwrap());
                Some(Ok(Frame::trailers(trailers)))
            }
            Some(Step::Fail) => Some(Err("the body fails")),
            Some(Step::Panic) => panic!("the body panics"),
            Some(Step::Repeat) => {
                self.steps.push_front(Step::Repeat);
                Some(Ok(Frame::data(Bytes::from_static(&[b'a'; 16_384]))))
            }
        })
    }

    fn size_hint(&self) -> SizeHint {
        self.length.map_or_else(SizeHint::new, SizeHint::with_exact)
    }
}

async fn panics() -> Response {
    panic!("the handler panics")
}

/// One handler for each shape of response.
fn shapes() -> Router {
    Router::new()
        .route("/text", get(async || "paid"))
        .route("/long", get(async || "paid ".repeat(100_000)))
        .route("/empty", get(async || ()))
        .route("/no-content", get(async || StatusCode::NO_CONTENT))
        .route(
            "/not-modified",
            // HTTP/2 servers poll this body, although it must not be sent.
            get(async || (StatusCode::NOT_MODIFIED, script([Step::Data("not sent")]))),
        )
        .route(
            "/error",
            get(async || StatusCode::IM_A_TEAPOT.into_response()),
        )
        .route(
            "/chunks",
            get(async || script([Step::Data("pa"), Step::Data("id")])),
        )
        .route(
            "/declared",
            get(async || {
                Body::new(Script {
                    steps: [Step::Data("pa"), Step::Data("id")].into(),
                    length: Some(4),
                })
            }),
        )
        .route(
            "/trailers",
            get(async || script([Step::Data("paid"), Step::Trailers])),
        )
        .route(
            "/fails",
            get(async || script([Step::Data("pa"), Step::Fail])),
        )
        .route(
            "/body-panics",
            get(async || script([Step::Data("pa"), Step::Panic])),
        )
        .route("/panics", get(panics))
}

const PATHS: [&str; 12] = [
    "/text",
    "/long",
    "/empty",
    "/no-content",
    "/not-modified",
    "/error",
    "/chunks",
    "/declared",
    "/trailers",
    "/fails",
    "/body-panics",
    "/panics",
];

/// Serves all handlers twice: without a lock, and under `/locked` with the lock `shape`.
fn with_and_without_lock(locks: &Locks) -> Router {
    let lock = LockLayer::new(locks.clone(), "shape");
    shapes().nest("/locked", shapes().route_layer(lock))
}

async fn assert_free(locks: &Locks) {
    let lock = with_timeout(locks.acquire("shape")).await.unwrap();
    with_timeout(lock.release()).await.unwrap();
}

async fn compare(address: SocketAddr, locks: &Locks, encoding: &str) {
    for version in VERSIONS {
        for (path, method) in PATHS
            .iter()
            .flat_map(|path| [(path, "GET"), (path, "HEAD")])
        {
            let fetch = async |path: &str| {
                let mut request = request(method, address, path);
                let headers = request.headers_mut();
                headers.insert("accept-encoding", encoding.parse().unwrap());
                headers.insert("te", "trailers".parse().unwrap());
                let answer = send(version, address, request).await.ok();
                // The client may receive any part of an interrupted response.
                answer.filter(|answer| answer.body.is_some())
            };
            let (unlocked, locked) = (fetch(path).await, fetch(&format!("/locked{path}")).await);
            assert_eq!(unlocked, locked, "{method} {path} over {version:?}");
            assert_free(locks).await;
        }
    }
}

#[tokio::test]
async fn responses_are_the_same_with_and_without_the_lock() {
    let locks = tenure_tokio::memory();
    let app = with_and_without_lock(&locks).layer(CatchPanicLayer::new());
    compare(serve(app).await, &locks, "identity").await;
}

#[tokio::test]
async fn compressed_responses_are_the_same_with_and_without_the_lock() {
    let locks = tenure_tokio::memory();
    let app = with_and_without_lock(&locks).layer(CompressionLayer::new());
    let app = app.layer(CatchPanicLayer::new());
    compare(serve(app).await, &locks, "gzip").await;
}

#[tokio::test]
async fn responses_replaced_by_middleware_are_the_same_with_and_without_the_lock() {
    let locks = tenure_tokio::memory();
    let replace = async |response: Response| (response.status(), "replaced");
    let app = with_and_without_lock(&locks).layer(axum::middleware::map_response(replace));
    let app = app.layer(CatchPanicLayer::new());
    compare(serve(app).await, &locks, "identity").await;
}

/// A server can keep such a body for a long time without reading it.
#[tokio::test(start_paused = true)]
async fn body_that_is_never_sent_keeps_no_lock() {
    let locks = tenure_tokio::memory();
    for status in [StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED] {
        let route = get(async move || (status, script([Step::Repeat])));
        let route = route.route_layer(LockLayer::new(locks.clone(), "shape"));
        let app = Router::new().route("/", route);
        let response = app.oneshot(Request::new(Body::empty())).await.unwrap();
        let _body = response.into_body();
        assert_free(&locks).await;
    }
}

/// Starts a service whose response never ends.
async fn start_endless(lock: LockLayer) -> SocketAddr {
    let route = get(async || script([Step::Repeat])).route_layer(lock);
    serve(Router::new().route("/", route)).await
}

#[tokio::test]
async fn endless_response_holds_the_lock_until_the_http_client_disconnects() {
    let locks = tenure_tokio::memory();
    let address = start_endless(LockLayer::new(locks.clone(), "shape")).await;
    for version in VERSIONS {
        let response = open(version, address, request("GET", address, "/")).await;
        let mut body = response.unwrap().into_body();
        assert!(with_timeout(body.frame()).await.unwrap().is_ok());
        assert!(locks.inspect("shape").await.unwrap().is_some());
        drop(body);
        assert_free(&locks).await;
    }
}

#[tokio::test]
async fn http_client_that_does_not_read_keeps_the_lock_only_until_max_hold() {
    let locks = tenure_tokio::memory();
    let lock = LockLayer::new(locks.clone(), "shape");
    let limit = Duration::from_secs(3);
    let address = start_endless(lock.lease(limit).max_hold(limit)).await;
    for version in VERSIONS {
        let _response = open(version, address, request("GET", address, "/")).await;
        assert_free(&locks).await;
    }
}

#[tokio::test]
async fn http_upgrade_releases_the_lock() {
    async fn echo(mut request: Request<Body>) -> impl IntoResponse {
        let upgraded = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let mut stream = TokioIo::new(upgraded.await.unwrap());
            let mut byte = [0];
            stream.read_exact(&mut byte).await.unwrap();
            stream.write_all(&byte).await.unwrap();
        });
        let headers = [("connection", "upgrade"), ("upgrade", "echo")];
        (StatusCode::SWITCHING_PROTOCOLS, headers)
    }

    let locks = tenure_tokio::memory();
    let lock = LockLayer::new(locks.clone(), "shape");
    let address = serve(Router::new().route("/", get(echo).route_layer(lock))).await;
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = b"GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(with_timeout(stream.read_u8()).await.unwrap());
    }
    assert!(head.starts_with(b"HTTP/1.1 101"));
    assert_free(&locks).await;
    stream.write_all(b"a").await.unwrap();
    assert_eq!(with_timeout(stream.read_u8()).await.unwrap(), b'a');
}
