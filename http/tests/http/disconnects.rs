//! Tests of the ways in which a client can disconnect. The handler finishes, the lock is free
//! afterwards, and two handlers never run for the same order at the same time.

use crate::common;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::Poll;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::routing::{any, get};
use common::{TIMEOUT, Version, Work, post, serve};
use futures_util::future::BoxFuture;
use http::StatusCode;
use http_body_util::BodyExt;
use tenure_client::{LockOptions, Locks};
use tenure_http::LockLayer;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::runtime::{self, Handle, Runtime};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;
use tower::ServiceExt;

/// What the handler does with the body of the request.
#[derive(Clone, Copy, Debug)]
enum BodyUse {
    Drop,
    Keep,
    ReadAll,
    ReadOneFrame,
}

/// How the client disconnects.
#[derive(Clone, Copy, Debug)]
enum Disconnect {
    Close,
    HalfClose,
    Reset,
}

/// A service with a handler that runs until the test lets it finish.
async fn start(locks: &Locks, work: &Work, body: BodyUse) -> SocketAddr {
    let lock = LockLayer::new(locks.clone(), "order:{id}").wait(TIMEOUT);
    let work = work.clone();
    let handler = async move |request: Body| {
        tokio::join!(work.run(), use_body(request, body));
    };
    serve(Router::new().route("/{id}", any(handler).layer(lock))).await
}

/// Uses the body in this way. Returns the body if the handler keeps it.
async fn use_body(mut body: Body, how: BodyUse) -> Option<Body> {
    match how {
        BodyUse::Drop => None,
        BodyUse::Keep => Some(body),
        BodyUse::ReadAll => {
            let _ = body.collect().await;
            None
        }
        BodyUse::ReadOneFrame => {
            let _ = body.frame().await;
            Some(body)
        }
    }
}

/// Checks that another request for the same order acquires the lock, and that its handler does not
/// run at the same time as the first one.
async fn assert_next_runs(work: &Work, address: SocketAddr, path: &str, case: &str) {
    let next = async { post(Version::Http1, address, path).await };
    let finish = async {
        work.finish_one();
        work.started().await;
        work.finish_one();
    };
    let (answer, ()) = tokio::join!(next, finish);
    assert_eq!(answer.status, 200, "{case}");
    assert_eq!((work.starts(), work.overlaps()), (2, 0), "{case}");
}

#[tokio::test]
async fn lock_is_released_after_the_handler_of_a_client_that_has_disconnected() {
    let locks = tenure_tokio::memory();
    let long = "a".repeat(1_000_000);
    let requests = [
        "GET /ID HTTP/1.1\r\nhost: a\r\n\r\n".into(),
        "POST /ID HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\nhello".into(),
        "POST /ID HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n"
            .into(),
        format!("POST /ID HTTP/1.1\r\nhost: a\r\ncontent-length: 1000000\r\n\r\n{long}"),
        "POST /ID HTTP/1.1\r\nhost: a\r\ncontent-length: 10\r\n\r\nhello".into(),
        "GET /ID HTTP/1.1\r\nhost: a\r\n\r\nGET / HTTP/1.1\r\nhost: a\r\n\r\n".into(),
    ];
    let mut tests = JoinSet::new();
    for (index, request) in requests.iter().enumerate() {
        for body in [
            BodyUse::Drop,
            BodyUse::Keep,
            BodyUse::ReadAll,
            BodyUse::ReadOneFrame,
        ] {
            for disconnect in [Disconnect::Close, Disconnect::HalfClose, Disconnect::Reset] {
                let case = format!("{index}-{body:?}-{disconnect:?}");
                let request = request.replace("ID", &case);
                let locks = locks.clone();
                tests.spawn(async move {
                    let work = Work::default();
                    let address = start(&locks, &work, body).await;
                    let mut stream = TcpStream::connect(address).await.unwrap();
                    // The server may not read the whole request.
                    tokio::select! {
                        written = stream.write_all(request.as_bytes()) => {
                            written.unwrap();
                            work.started().await;
                        }
                        () = work.started() => {}
                    }
                    let _half_closed = match disconnect {
                        Disconnect::Close => {
                            drop(stream);
                            None
                        }
                        Disconnect::HalfClose => {
                            stream.shutdown().await.unwrap();
                            Some(stream)
                        }
                        Disconnect::Reset => {
                            stream.set_zero_linger().unwrap();
                            drop(stream);
                            None
                        }
                    };
                    assert_next_runs(&work, address, &format!("/{case}"), &case).await;
                });
            }
        }
    }
    while let Some(test) = tests.join_next().await {
        test.unwrap();
    }
}

#[tokio::test]
async fn lock_is_released_after_the_handler_of_an_http2_stream_that_is_reset() {
    let locks = tenure_tokio::memory();
    for body in [
        BodyUse::Drop,
        BodyUse::Keep,
        BodyUse::ReadAll,
        BodyUse::ReadOneFrame,
    ] {
        let work = Work::default();
        let address = start(&locks, &work, body).await;
        let running = tokio::spawn(post(Version::Http2, address, "/42"));
        work.started().await;
        running.abort();
        assert_next_runs(&work, address, "/42", "HTTP/2").await;
    }
}

/// Calls a service without a network, so that time can be virtual. The handler takes `time`, and
/// counts its ends.
fn pay(
    layer: &LockLayer,
    time: Duration,
    ends: &Arc<AtomicUsize>,
) -> JoinHandle<http::Response<Body>> {
    let ends = Arc::clone(ends);
    let handler = async move || {
        sleep(time).await;
        ends.fetch_add(1, Ordering::Relaxed);
    };
    let app = Router::new().route("/", any(handler).layer(layer.clone()));
    tokio::spawn(async {
        app.oneshot(http::Request::new(Body::empty()))
            .await
            .unwrap()
    })
}

#[tokio::test(start_paused = true)]
async fn drain_finishes_the_handler_of_a_client_that_has_left_and_starts_no_other() {
    let (locks, ends) = (tenure_tokio::memory(), Arc::default());
    let layer = LockLayer::new(locks.clone(), "order").wait(TIMEOUT);
    let [first, waiting] = [(); 2].map(|()| pay(&layer, Duration::from_secs(2), &ends));
    sleep(Duration::from_millis(300)).await;
    first.abort();
    let drain = locks.drain(TIMEOUT);
    assert_eq!(waiting.await.unwrap().status(), 503);
    assert_eq!(
        pay(&layer, Duration::ZERO, &ends).await.unwrap().status(),
        503
    );
    assert!(drain.await.finished);
    assert_eq!(ends.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn handler_gets_all_of_a_time_limit_above_the_default_max_hold() {
    let (limit, ends) = (Duration::from_hours(1), Arc::default());
    let layer = LockLayer::new(tenure_tokio::memory(), "order").time_limit(limit);
    let almost = limit - Duration::from_millis(10);
    let with_options = LockLayer::new(tenure_tokio::memory(), "order")
        .options(LockOptions::new().time_limit(limit));
    assert_eq!(
        pay(&with_options, almost, &ends).await.unwrap().status(),
        200
    );
    assert_eq!(pay(&layer, almost, &ends).await.unwrap().status(), 200);
    let answer = pay(&layer, 2 * limit, &ends).await.unwrap();
    assert_eq!(answer.status(), 500);
    let body = answer.into_body().collect().await.unwrap().to_bytes();
    assert!(String::from_utf8_lossy(&body).contains("DistributedLock.TimeLimit"));
}

#[tokio::test(start_paused = true)]
async fn handler_finishes_under_both_locks_after_a_timeout_between_two_layers() {
    for is_lost in [false, true] {
        let (locks, work) = (tenure_tokio::memory(), Work::default());
        let timeout = from_fn(async |request: Request, next: Next| {
            let response = tokio::time::timeout(Duration::from_secs(1), next.run(request));
            response.await.or(Err(StatusCode::GATEWAY_TIMEOUT))
        });
        let inner = work.clone();
        let route = get(async move || inner.run().await)
            .route_layer(LockLayer::new(locks.clone(), "order"))
            .route_layer(timeout)
            .route_layer(LockLayer::new(locks.clone(), "tenant"));
        let app = Router::new().route("/", route);
        let response = app.oneshot(Request::new(Body::empty())).await.unwrap();
        assert_eq!(response.status(), 504);
        drop(response);

        sleep(Duration::from_mins(1)).await;
        assert_eq!(locks.list("").await.unwrap().names.len(), 2);
        match is_lost {
            true => drop(locks.force_release("tenant").await.unwrap()),
            false => work.finish_one(),
        }
        work.ended().await;
        assert_eq!(locks.list("").await.unwrap().names.len(), 0);
    }
}

/// Starts a request with `block_on`, and drops it on a thread without a runtime. Returns the
/// runtime of tokio on which its handler has finished.
fn finish_without_client(block_on: impl FnOnce(BoxFuture<'_, ()>)) -> Option<runtime::Id> {
    let client = Runtime::new().unwrap();
    let locks = client.block_on(async { tenure_tokio::memory() });
    let (work, (finish, finished)) = (Work::default(), mpsc::channel());
    let inner = work.clone();
    let handler = async move || {
        inner.run().await;
        let runtime = Handle::try_current().ok().map(|it| it.id());
        finish.send(runtime).unwrap();
    };
    let app = Router::new().route("/", any(handler).layer(LockLayer::new(locks, "order")));
    let mut response = Box::pin(app.oneshot(Request::new(Body::empty())));
    block_on(Box::pin(poll_fn(|cx| {
        assert!(response.as_mut().poll(cx).is_pending());
        match work.starts() {
            0 => Poll::Pending,
            _ => Poll::Ready(()),
        }
    })));
    drop(response);
    work.finish_one();
    finished.recv_timeout(TIMEOUT).unwrap()
}

#[test]
fn handler_finishes_on_its_own_runtime_and_never_on_that_of_the_lock_client() {
    let server = Runtime::new().unwrap();
    let found = finish_without_client(|request| server.block_on(request));
    assert_eq!(found, Some(server.handle().id()));
    let found = finish_without_client(|request| smol::block_on(request));
    assert_eq!(found, None);
}
