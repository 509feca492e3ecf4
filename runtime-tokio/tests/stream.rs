//! Tests of the socket.

#![cfg(unix)]

use std::io::ErrorKind;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::SIGPIPE;
use tenure_client::runtime::{Endpoint, Runtime as _, Stream as _};
use tenure_tokio::TokioRuntime;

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
