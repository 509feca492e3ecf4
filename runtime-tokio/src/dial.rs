//! Opens sockets for tokio, even while its runtime is stuck.
//!
//! Tokio's own `connect` and `sleep` end only when the runtime reports an event. So the watchdog
//! connects by itself, and then registers the socket with the runtime.

use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
#[cfg(unix)]
use std::path::Path;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use socket2::{SockAddr, Socket};
use tenure_client::internal::{dial, is_standing_in};
use tokio::net::TcpStream;
#[cfg(unix)]
use tokio::net::UnixStream;
use tokio::time::Instant;

/// How often a socket is checked while it connects without the runtime.
const CHECK_INTERVAL: Duration = Duration::from_millis(1);

pub(crate) async fn tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut addresses = dial::look_up(host, port).await?;
    let (stream, _) = dial::race(&mut addresses, connect, sleep).await?;
    dial::set_options(&stream)?;
    Ok(stream)
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    match unless_stuck(TcpStream::connect(address)).await {
        Some(connected) => connected,
        None => TcpStream::from_std(connect_directly(address.into()).await?.into()),
    }
}

#[cfg(unix)]
pub(crate) async fn unix(path: &Path) -> io::Result<UnixStream> {
    match unless_stuck(UnixStream::connect(path)).await {
        Some(connected) => connected,
        None => {
            let socket = connect_directly(SockAddr::unix(path)?).await?;
            UnixStream::from_std(std::os::fd::OwnedFd::from(socket).into())
        }
    }
}

/// Runs `future`, and drops it as soon as the watchdog polls it.
async fn unless_stuck<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    poll_fn(|cx| {
        if is_standing_in() {
            return Poll::Ready(None);
        }
        future.as_mut().poll(cx).map(Some)
    })
    .await
}

async fn connect_directly(address: SockAddr) -> io::Result<Socket> {
    let socket = dial::begin_connecting(&address)?;
    while !dial::has_connected(&socket)? {
        sleep(CHECK_INTERVAL).await;
    }
    Ok(socket)
}

/// Like tokio's `sleep`, but each poll also reads the clock.
async fn sleep(duration: Duration) {
    let mut sleep = pin!(tokio::time::sleep(duration));
    poll_fn(|cx| {
        if Instant::now() >= sleep.deadline() {
            return Poll::Ready(());
        }
        sleep.as_mut().poll(cx)
    })
    .await;
}
