//! Tests of the socket.

#![cfg(unix)]

use std::io::{self, ErrorKind, IoSlice};
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::SIGPIPE;
use tenure_client::internal::dial::tokio::Resetter;
use tenure_client::runtime::{Endpoint, Runtime as _, Stream as _};
use tenure_tokio::TokioRuntime;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// SIGPIPE would end a program that does not ignore it.
#[tokio::test]
async fn writing_to_a_closed_connection_raises_no_signal() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("socket");
    let listener = UnixListener::bind(&path).unwrap();
    let endpoint = Endpoint::Unix { path };
    let mut stream = TokioRuntime::new().dial(&endpoint).await.unwrap();
    let (peer, _) = listener.accept().unwrap();
    let raised = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(SIGPIPE, Arc::clone(&raised)).unwrap();
    // If the socket is full, tokio returns `WouldBlock` until its runtime reports a change. The
    // next write therefore bypasses tokio.
    while stream.try_write(&[0; 65_536]).is_ok() {}
    drop(peer);
    let error = stream.try_write(b"more").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::BrokenPipe);
    assert!(!raised.load(Ordering::SeqCst));
}

/// hyper and rustls write several parts at once, for etcd, Kubernetes and PostgreSQL.
#[tokio::test]
async fn writing_parts_to_a_closed_connection_of_a_driver_raises_no_signal() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
    let mut socket = Resetter::default().add(stream.unwrap());
    let raised = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(SIGPIPE, Arc::clone(&raised)).unwrap();
    drop(listener.accept().await.unwrap());

    let parts = [IoSlice::new(b"head"), IoSlice::new(b"body")];
    let is_broken = |error: io::Error| error.kind() == ErrorKind::BrokenPipe;
    while !socket.write_vectored(&parts).await.is_err_and(is_broken) {}
    assert!(!raised.load(Ordering::SeqCst));
}

/// A server that refuses a client's certificate can close the connection between two TLS records.
/// The failed write would then hide its reason.
#[tokio::test]
async fn parts_that_a_driver_writes_at_once_become_one_write() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
    let mut socket = Resetter::default().add(stream.unwrap());
    let (mut peer, _) = listener.accept().await.unwrap();

    let parts = ["certificate,", "key,", "finished"].map(|it| IoSlice::new(it.as_bytes()));
    let written = socket.write_vectored(&parts).await.unwrap();
    drop(socket);
    let mut received = String::new();
    peer.read_to_string(&mut received).await.unwrap();
    assert_eq!(received, "certificate,key,finished");
    assert_eq!(written, received.len());
}

#[tokio::test]
async fn rule_s5_abort_resets_the_connection_of_a_caller() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let runtime = TokioRuntime::new().over(move |_| TcpStream::connect(address));
    let ignored = Endpoint::Unix { path: "".into() };
    let stream = runtime.dial(&ignored).await.unwrap();
    let (mut peer, _) = listener.accept().await.unwrap();
    stream.abort();
    let error = peer.read(&mut [0; 16]).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}
