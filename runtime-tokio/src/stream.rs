//! Connections over TCP and Unix sockets of tokio.

use std::io::ErrorKind::{Interrupted, WouldBlock};
use std::io::{self, Read};
use std::pin::Pin;
use std::task::{Context, Poll};

use socket2::SockRef;
use tenure_client::internal::is_standing_in;
use tenure_client::runtime::{Endpoint, Stream};
use tenure_client::system;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::TcpStream;
#[cfg(unix)]
use tokio::net::UnixStream;

use crate::dial;

/// An open TCP or Unix socket.
#[derive(Debug)]
pub struct TokioStream(TokioSocket);

#[derive(Debug)]
enum TokioSocket {
    Tcp(TcpStream),
    #[cfg(unix)]
    Unix(UnixStream),
}

impl TokioStream {
    pub(crate) async fn dial(endpoint: Endpoint) -> io::Result<TokioStream> {
        // Tokio would panic. The locks of blocking work are renewed after the end of the runtime.
        tokio::runtime::Handle::try_current().map_err(io::Error::other)?;
        match endpoint {
            Endpoint::Tcp { host, port } => {
                let stream = dial::tcp(&host, port).await?;
                Ok(TokioStream(TokioSocket::Tcp(stream)))
            }
            #[cfg(unix)]
            Endpoint::Unix { path } => Ok(TokioStream(TokioSocket::Unix(dial::unix(&path).await?))),
            _ => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "this kind of address is not supported here",
            )),
        }
    }

    /// Reads data that the stuck runtime has not noticed. The watchdog repeats this until it comes.
    #[cold]
    #[inline(never)]
    fn read_while_stuck(&mut self, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        match self.try_read(bytes) {
            Err(error) if matches!(error.kind(), WouldBlock | Interrupted) => Poll::Pending,
            read => Poll::Ready(read),
        }
    }

    fn socket(&self) -> SockRef<'_> {
        match &self.0 {
            TokioSocket::Tcp(stream) => SockRef::from(stream),
            #[cfg(unix)]
            TokioSocket::Unix(stream) => SockRef::from(stream),
        }
    }
}

impl Stream for TokioStream {
    #[inline(always)] // A call costs more than its body, and each lock makes four.
    fn poll_read(&mut self, cx: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut buf = ReadBuf::new(bytes);
        let read = match &mut self.0 {
            TokioSocket::Tcp(stream) => Pin::new(stream).poll_read(cx, &mut buf),
            #[cfg(unix)]
            TokioSocket::Unix(stream) => Pin::new(stream).poll_read(cx, &mut buf),
        };
        match read {
            Poll::Ready(Ok(())) => Poll::Ready(Ok(buf.filled().len())),
            Poll::Pending if is_standing_in() => self.read_while_stuck(bytes),
            Poll::Pending => Poll::Pending,
            // An error that is not the system's says that the runtime has ended.
            Poll::Ready(Err(error)) if error.raw_os_error().is_none() && is_standing_in() => {
                self.read_while_stuck(bytes)
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
        }
    }

    fn wakes_most_recent_reader(&self) -> bool {
        true
    }

    fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        // Read from the socket directly, because tokio reads nothing after its runtime has ended.
        (&*self.socket()).read(bytes)
    }

    fn can_read_without_runtime(&self) -> bool {
        true
    }

    #[inline(always)] // It has two callers: for a single server, and for the nodes of a router.
    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = match &self.0 {
            TokioSocket::Tcp(stream) => stream.try_write(bytes),
            #[cfg(unix)]
            TokioSocket::Unix(stream) => stream.try_write(bytes),
        };
        match written {
            // After the runtime has ended, tokio does not notice that the socket is writable again,
            // so write to the socket directly.
            Err(error) if error.kind() == WouldBlock => system::send(self.socket(), bytes),
            written => written,
        }
    }

    fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &self.0 {
            TokioSocket::Tcp(stream) => stream.poll_write_ready(cx),
            #[cfg(unix)]
            TokioSocket::Unix(stream) => stream.poll_write_ready(cx),
        }
    }

    fn abort(self) {
        match &self.0 {
            TokioSocket::Tcp(stream) => system::reset_connection(stream),
            // A Unix socket delivers bytes at once, so there are none left to discard.
            #[cfg(unix)]
            TokioSocket::Unix(_) => {}
        }
    }
}
