//! A TCP or Unix socket that never blocks.

use std::io::{self, Read, Write};

use mio::Interest;
use mio::event::Source;
use mio::net::TcpStream;
#[cfg(unix)]
use mio::net::UnixStream;
use tenure_client::internal::dial;
use tenure_client::system;

pub(crate) const INTEREST: Interest = Interest::READABLE.add(Interest::WRITABLE);

#[derive(Debug)]
pub(crate) enum RawSocket {
    Tcp(TcpStream),
    #[cfg(unix)]
    Unix(UnixStream),
}

impl RawSocket {
    pub(crate) fn source(&mut self) -> &mut dyn Source {
        match self {
            RawSocket::Tcp(stream) => stream,
            #[cfg(unix)]
            RawSocket::Unix(stream) => stream,
        }
    }

    /// Returns whether the socket is connected. On Windows, call this only after its first event.
    ///
    /// # Errors
    /// The attempt to connect has failed.
    pub(crate) fn is_connected(&self) -> io::Result<bool> {
        // Ask for the error last. After a refusal, `peer_addr` says only EINVAL on macOS.
        let (peer, error) = match self {
            RawSocket::Tcp(stream) => (stream.peer_addr().map(drop), stream.take_error()?),
            #[cfg(unix)]
            RawSocket::Unix(stream) => (stream.peer_addr().map(drop), stream.take_error()?),
        };
        match (error, peer) {
            (Some(error), _) => Err(error),
            (None, Ok(())) => match self {
                RawSocket::Tcp(stream) => dial::set_options(stream).map(|()| true),
                #[cfg(unix)]
                RawSocket::Unix(_) => Ok(true),
            },
            (None, Err(error)) if error.kind() == io::ErrorKind::NotConnected => Ok(false),
            (None, Err(error)) => Err(error),
        }
    }

    pub(crate) fn read(&self, bytes: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = match self {
                RawSocket::Tcp(stream) => (&mut &*stream).read(bytes),
                #[cfg(unix)]
                RawSocket::Unix(stream) => (&mut &*stream).read(bytes),
            };
            match read {
                // A signal interrupted the read.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => return read,
            }
        }
    }

    pub(crate) fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            RawSocket::Tcp(stream) => (&mut &*stream).write(bytes),
            #[cfg(unix)]
            RawSocket::Unix(stream) => (&mut &*stream).write(bytes),
        }
    }

    /// Resets a TCP connection instead of closing it gracefully.
    pub(crate) fn abort(&self) {
        match self {
            RawSocket::Tcp(stream) => system::reset_connection(stream),
            #[cfg(unix)]
            RawSocket::Unix(_) => {}
        }
    }
}

#[cfg(unix)]
impl std::os::fd::AsFd for RawSocket {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        match self {
            RawSocket::Tcp(stream) => stream.as_fd(),
            RawSocket::Unix(stream) => stream.as_fd(),
        }
    }
}
