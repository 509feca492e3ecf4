//! A [`Host`] that encrypts with rustls.
//!
//! It does not use `rustls::Stream`, whose `write` is pending until the server has answered the
//! handshake. The loop would spin in that time, because the socket is writable.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};
use tenure_core::driver::Host;

use crate::host::{TcpHost, pending_on};

/// TLS over a [`TcpHost`].
pub struct TlsHost {
    /// The socket. Sleep on it.
    pub tcp: TcpHost,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    tls: Option<ClientConnection>,
}

impl TlsHost {
    /// Creates a host that accepts only a certificate for `name`.
    pub fn new(tcp: TcpHost, config: ClientConfig, name: ServerName<'static>) -> TlsHost {
        TlsHost {
            tcp,
            config: Arc::new(config),
            name,
            tls: None,
        }
    }
}

impl Host for TlsHost {
    type Error = io::Error;

    fn uptime(&mut self) -> Duration {
        self.tcp.uptime()
    }

    fn random(&mut self) -> [u8; 16] {
        self.tcp.random()
    }

    /// The handshake follows in `flush` and `read`.
    fn connect(&mut self) -> Poll<io::Result<()>> {
        ready!(self.tcp.connect())?;
        let tls = ClientConnection::new(self.config.clone(), self.name.clone());
        self.tls = Some(tls.map_err(io::Error::other)?);
        Poll::Ready(Ok(()))
    }

    fn read(&mut self, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let tls = open(&mut self.tls)?;
        loop {
            if let Poll::Ready(read) = unless_blocked(tls.reader().read(buffer)) {
                return Poll::Ready(read);
            }
            ready!(unless_blocked(tls.read_tls(&mut self.tcp.socket()?)))?;
            tls.process_new_packets().map_err(io::Error::other)?;
        }
    }

    fn write(&mut self, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match open(&mut self.tls)?.writer().write(bytes)? {
            // The buffer of rustls is full.
            0 => Poll::Pending,
            count => Poll::Ready(Ok(count)),
        }
    }

    fn flush(&mut self) -> Poll<io::Result<()>> {
        let tls = open(&mut self.tls)?;
        while tls.wants_write() {
            ready!(unless_blocked(tls.write_tls(&mut self.tcp.socket()?)))?;
        }
        Poll::Ready(Ok(()))
    }

    fn abort(&mut self) {
        self.tls = None;
        self.tcp.abort();
    }

    fn unix_time(&mut self) -> Option<Duration> {
        self.tcp.unix_time()
    }
}

fn open(tls: &mut Option<ClientConnection>) -> io::Result<&mut ClientConnection> {
    tls.as_mut().ok_or(ErrorKind::NotConnected.into())
}

fn unless_blocked<T>(result: io::Result<T>) -> Poll<io::Result<T>> {
    pending_on(ErrorKind::WouldBlock, result)
}
