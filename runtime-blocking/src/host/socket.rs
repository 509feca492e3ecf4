//! A socket of the host. It wakes no task, because the driver tries again in each step.

use std::future::{poll_fn, ready};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use mio::net::TcpStream;
use tenure_client::internal::dial;
use tenure_client::runtime::{Endpoint, Stream};

use super::poller::{Readiness, Sockets};
use crate::raw_socket::RawSocket;

pub(super) struct HostSocket {
    raw: RawSocket,
    readiness: Arc<Readiness>,
}

pub(super) async fn dial(sockets: Arc<Sockets>, endpoint: Endpoint) -> io::Result<HostSocket> {
    match endpoint {
        Endpoint::Tcp { host, port } => {
            let mut addresses = dial::look_up(&host, port).await?;
            let sockets = &sockets;
            let connect = |address| async move {
                connect(sockets, RawSocket::Tcp(TcpStream::connect(address)?)).await
            };
            // The loop knows only the driver's timeouts, so no address gets a head start.
            Ok(dial::race(&mut addresses, connect, |_| ready(())).await?.0)
        }
        #[cfg(unix)]
        Endpoint::Unix { path } => {
            connect(
                &sockets,
                RawSocket::Unix(mio::net::UnixStream::connect(path)?),
            )
            .await
        }
        _ => Err(ErrorKind::Unsupported.into()),
    }
}

async fn connect(sockets: &Sockets, mut raw: RawSocket) -> io::Result<HostSocket> {
    let readiness = sockets.add(&mut raw)?;
    poll_fn(|_| -> Poll<io::Result<()>> {
        match readiness.has_had_event.load(Ordering::Relaxed) && raw.is_connected()? {
            true => Poll::Ready(Ok(())),
            false => Poll::Pending,
        }
    })
    .await?;
    Ok(HostSocket { raw, readiness })
}

impl Stream for HostSocket {
    fn poll_read(&mut self, _: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        match self.try_read(bytes) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
            read => Poll::Ready(read),
        }
    }

    fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if !self.readiness.is_readable.load(Ordering::Relaxed) {
            return Err(ErrorKind::WouldBlock.into());
        }
        let read = self.raw.read(bytes);
        if read
            .as_ref()
            .is_err_and(|it| it.kind() == ErrorKind::WouldBlock)
        {
            self.readiness.is_readable.store(false, Ordering::Relaxed);
        }
        read
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.raw.write(bytes)
    }

    /// TLS asks only after a refused write.
    fn poll_write_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Pending
    }

    fn abort(self) {
        self.raw.abort();
    }
}
