//! Connections over TCP and Unix sockets of `async-io`.

use std::future::poll_fn;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
#[cfg(unix)]
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::task::{Context, Poll, ready};

use async_io::{Async, Timer};
use socket2::SockRef;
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
                let stream = dial_any(resolve(host, port).await?).await?;
                stream.get_ref().set_nodelay(true)?;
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

/// Returns all addresses of a host. The system blocks a thread for that, so this uses a thread of a pool instead of the executor's.
async fn resolve(host: String, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    blocking::unblock(move || Ok((host, port).to_socket_addrs()?.collect())).await
}

/// Connects to the first address that accepts the connection.
async fn dial_any(addresses: Vec<SocketAddr>) -> io::Result<Async<TcpStream>> {
    let Some((last, others)) = addresses.split_last() else {
        return Err(io::Error::new(
            ErrorKind::NotFound,
            "the name has no address",
        ));
    };
    for address in others {
        let mut connecting = pin!(Async::<TcpStream>::connect(*address));
        let mut timeout = pin!(Timer::after(system::CONNECT_TIMEOUT_PER_ADDRESS));
        let connected = poll_fn(|cx| match connecting.as_mut().poll(cx) {
            Poll::Ready(result) => Poll::Ready(result.ok()),
            Poll::Pending => timeout.as_mut().poll(cx).map(|_| None),
        });
        if let Some(stream) = connected.await {
            return Ok(stream);
        }
    }
    Async::<TcpStream>::connect(*last).await
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn silent_address_is_skipped() {
        let [silent, working] =
            [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = [&silent, &working].map(|listener| listener.local_addr().unwrap());
        // Linux ignores new connections while the backlog is full.
        SockRef::from(&silent).listen(0).unwrap();
        let _in_backlog = std::net::TcpStream::connect(addresses[0]).unwrap();
        let started = std::time::Instant::now();
        let stream = async_io::block_on(dial_any(addresses.into())).unwrap();
        assert_eq!(stream.get_ref().peer_addr().unwrap(), addresses[1]);
        // Linux itself gives up after two minutes.
        assert!(started.elapsed().as_secs() < 60);
    }
}
