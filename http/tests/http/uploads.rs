//! Tests of refused requests with a body.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use bytes::Bytes;
use futures_util::stream::{StreamExt as _, repeat};
use http::Request;
use tenure_http::{IdempotencyLayer, LockLayer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tower::ServiceExt;

use crate::common::{serve, with_timeout};

/// Like nginx, the client sends the whole body before it reads.
#[tokio::test]
async fn refused_upload_gets_its_answer_and_keeps_its_connection() {
    let locks = tenure_tokio::memory();
    let _taken = locks.acquire("a").await.unwrap();
    let once = IdempotencyLayer::may_repeat(locks.clone(), Duration::from_mins(1), |_| None);
    let route = |template| post(async || "").route_layer(LockLayer::new(locks.clone(), template));
    let app = Router::new()
        .route("/taken", route("a"))
        .route("/nameless", route("{query.id}"))
        .route("/keyless", post(async || "").route_layer(once));
    let address = serve(app).await;

    let body = vec![b'x'; 500_000];
    for (path, status) in [("taken", 409), ("nameless", 400), ("keyless", 400)] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let head = format!(
            "POST /{path} HTTP/1.1\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        let next = b"GET /missing HTTP/1.1\r\nconnection: close\r\n\r\n";
        let began = std::time::Instant::now();
        let mut answers = String::new();
        let ended = with_timeout(async {
            stream
                .write_all(&[head.as_bytes(), &body, next].concat())
                .await?;
            stream.read_to_string(&mut answers).await
        });
        let is_whole = ended.await.is_ok() && answers.contains("HTTP/1.1 404");
        tenure_support::assert_in_time!(is_whole || began.elapsed() < Duration::from_secs(1));
        assert!(is_whole, "{path}: {answers}");
        assert!(
            answers.starts_with(&format!("HTTP/1.1 {status}")),
            "{answers}"
        );
    }
}

#[test]
fn endless_body_is_dropped_on_any_executor() {
    async fn refuse_endless_body() {
        let (is_read, dropped) = oneshot::channel::<()>();
        let frames = repeat(Bytes::from("x")).map(move |data| {
            let _ = &is_read;
            Ok::<_, std::io::Error>(data)
        });
        let layer = IdempotencyLayer::in_transaction(Duration::from_mins(1), |_| None);
        let app = Router::new().route("/", post(async || "").route_layer(layer));
        let request = Request::post("/").body(Body::from_stream(frames)).unwrap();
        assert_eq!(app.oneshot(request).await.unwrap().status(), 400);
        dropped.await.unwrap_err();
    }

    smol::block_on(refuse_endless_body());
    let tokio = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    tokio.unwrap().block_on(refuse_endless_body());
}
