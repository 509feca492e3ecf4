//! Tests that uploads, event streams and WebSockets end when their client leaves, although a
//! handler does not.

use std::convert::Infallible;
use std::net::SocketAddr;

use axum::Router;
use axum::body::Body;
use axum::routing::any;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use h2::Reason;
use h2::client::{ResponseFuture, SendRequest};
use http::Request;
use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
use tenure_client::Locks;
use tenure_http::LockLayer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::common::{serve, with_timeout};

/// Envoy passes the cancellation of its client on as `NO_ERROR`.
const RESETS: [Reason; 2] = [Reason::CANCEL, Reason::NO_ERROR];

struct Service {
    address: SocketAddr,
    locks: Locks,
    events: UnboundedReceiver<&'static str>,
}

impl Service {
    async fn start() -> Service {
        let (locks, (tell, events)) = (tenure_tokio::memory(), unbounded_channel());
        let tell_of_socket = tell.clone();
        let upload = async move |mut body: Body| {
            body.frame().await.unwrap().unwrap();
            tell.send("reading").unwrap();
            let rest = body.collect().await;
            tell.send(rest.map_or("broken", |_| "saved")).unwrap();
        };
        let events_route = async || {
            let first = stream::iter([Ok::<_, Infallible>("tick")]);
            Body::from_stream(first.chain(stream::pending()))
        };
        let socket = async move |mut request: Request<Body>| {
            let upgraded = hyper::upgrade::on(&mut request);
            tokio::spawn(async move {
                let mut stream = TokioIo::new(upgraded.await.unwrap());
                while let Ok(byte) = stream.read_u8().await {
                    stream.write_u8(byte).await.unwrap();
                }
                tell_of_socket.send("closed").unwrap();
            });
        };
        let app = Router::new()
            .route("/upload", any(upload))
            .route("/events", any(events_route))
            .route("/socket", any(socket))
            .route_layer(LockLayer::new(locks.clone(), "a"));
        Service {
            address: serve(app).await,
            locks,
            events,
        }
    }

    async fn next_event(&mut self) -> &'static str {
        with_timeout(self.events.recv()).await.unwrap()
    }

    async fn assert_free(&self) {
        let lock = with_timeout(self.locks.acquire("a")).await.unwrap();
        lock.release().await.unwrap();
    }

    async fn connect(&self) -> SendRequest<Bytes> {
        let stream = TcpStream::connect(self.address).await.unwrap();
        let (client, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        client.ready().await.unwrap()
    }
}

fn open(
    client: &mut SendRequest<Bytes>,
    request: http::request::Builder,
) -> (ResponseFuture, h2::SendStream<Bytes>) {
    let request = request.body(()).unwrap();
    client.send_request(request, false).unwrap()
}

#[tokio::test]
async fn cancelled_upload_never_looks_complete() {
    let mut service = Service::start().await;
    let mut client = service.connect().await;
    for (reset, has_length) in RESETS.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let mut request = Request::post("http://a/upload");
        if has_length {
            request = request.header("content-length", 10_000);
        }
        let (_response, mut upload) = open(&mut client, request);
        upload.send_data(vec![0; 1_000].into(), false).unwrap();
        assert_eq!(service.next_event().await, "reading");
        upload.send_reset(reset);
        assert_eq!(service.next_event().await, "broken", "{reset:?}");
        service.assert_free().await;
    }
    for rest in [
        "content-length: 10\r\n\r\nhello",
        "transfer-encoding: chunked\r\n\r\n5\r\nhello\r\n",
    ] {
        let mut stream = TcpStream::connect(service.address).await.unwrap();
        let request = format!("POST /upload HTTP/1.1\r\nhost: a\r\n{rest}");
        stream.write_all(request.as_bytes()).await.unwrap();
        assert_eq!(service.next_event().await, "reading");
        drop(stream);
        assert_eq!(service.next_event().await, "broken");
        service.assert_free().await;
    }
}

#[tokio::test]
async fn reset_ends_an_event_stream_and_its_lock() {
    let service = Service::start().await;
    let mut client = service.connect().await;
    for reset in RESETS {
        let (response, mut request) = open(&mut client, Request::get("http://a/events"));
        let mut events = with_timeout(response).await.unwrap().into_body();
        assert_eq!(with_timeout(events.data()).await.unwrap().unwrap(), "tick");
        assert!(service.locks.inspect("a").await.unwrap().is_some());
        request.send_reset(reset);
        service.assert_free().await;
    }
}

#[tokio::test]
async fn websocket_over_http2_works_without_the_lock() {
    let mut service = Service::start().await;
    let mut client = service.connect().await;
    for reset in RESETS {
        let protocol = h2::ext::Protocol::from("websocket");
        let request = Request::connect("http://a/socket").extension(protocol);
        let (response, mut socket) = open(&mut client, request);
        let mut echoes = with_timeout(response).await.unwrap().into_body();
        service.assert_free().await;
        socket.send_data("a".into(), false).unwrap();
        assert_eq!(with_timeout(echoes.data()).await.unwrap().unwrap(), "a");
        socket.send_reset(reset);
        assert_eq!(service.next_event().await, "closed");
    }
}
