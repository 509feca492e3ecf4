//! Connections over TCP and Unix sockets of `async-io`.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
#[cfg(unix)]
use std::os::unix::net::UnixStream;
use std::task::{Context, Poll, ready};

use async_io::{Async, Timer};
use socket2::SockRef;
use tenure_client::internal::dial;
use tenure_client::runtime::{Endpoint, Stream};
use tenure_client::system;

/// An open TCP or Unix socket.
#[derive(Debug)]
pub struct SmolStream(SmolSocket);

#[derive(Debug)]
enum SmolSocket {
    Tcp(Async<TcpStream>),
    #[cfg(unix)]
    Unix(Async<UnixStream>),
}

impl SmolStream {
    pub(crate) async fn dial(endpoint: Endpoint) -> io::Result<SmolStream> {
        match endpoint {
            Endpoint::Tcp { host, port } => {
                let mut addresses = dial::look_up(&host, port).await?;
                let connect = Async::<TcpStream>::connect;
                let (stream, _) = dial::race(&mut addresses, connect, Timer::after).await?;
                dial::set_options(stream.get_ref())?;
                Ok(SmolStream(SmolSocket::Tcp(stream)))
            }
            #[cfg(unix)]
            Endpoint::Unix { path } => {
                let stream = Async::<UnixStream>::connect(path).await?;
                Ok(SmolStream(SmolSocket::Unix(stream)))
            }
            _ => Err(io::Error::new(
                ErrorKind::Unsupported,
                "this kind of address is not supported here",
            )),
        }
    }
}

impl SmolStream {
    fn socket(&self) -> SockRef<'_> {
        match &self.0 {
            SmolSocket::Tcp(stream) => SockRef::from(stream.get_ref()),
            #[cfg(unix)]
            SmolSocket::Unix(stream) => SockRef::from(stream.get_ref()),
        }
    }
}

impl Stream for SmolStream {
    fn poll_read(&mut self, cx: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        loop {
            match self.try_read(bytes) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                read => return Poll::Ready(read),
            }
            ready!(match &self.0 {
                SmolSocket::Tcp(stream) => stream.poll_readable(cx),
                #[cfg(unix)]
                SmolSocket::Unix(stream) => stream.poll_readable(cx),
            })?;
        }
    }

    fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        (&*self.socket()).read(bytes)
    }

    fn can_read_without_runtime(&self) -> bool {
        true
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // The socket is non-blocking, so this needs neither a task nor the reactor.
        match &self.0 {
            SmolSocket::Tcp(stream) => stream.get_ref().write(bytes),
            #[cfg(unix)]
            SmolSocket::Unix(stream) => stream.get_ref().write(bytes),
        }
    }

    fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &self.0 {
            SmolSocket::Tcp(stream) => stream.poll_writable(cx),
            #[cfg(unix)]
            SmolSocket::Unix(stream) => stream.poll_writable(cx),
        }
    }

    fn abort(self) {
        match &self.0 {
            SmolSocket::Tcp(stream) => system::reset_connection(stream.get_ref()),
            // A Unix socket delivers bytes at once, so there are none left to discard.
            #[cfg(unix)]
            SmolSocket::Unix(_) => {}
        }
    }
}
