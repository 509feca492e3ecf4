//! A [`Host`] with its own I/O, which stands in for that of a board. On an operating system, take
//! `tenure_blocking::step_driver` instead.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::task::Poll;
use std::time::{Duration, UNIX_EPOCH};

use mio::net::TcpStream;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tenure_client::system::Clock;
use tenure_core::driver::{Host, Sleep};

/// The clock, the random bytes and a socket of the system.
pub struct TcpHost {
    addresses: Vec<SocketAddr>,
    clock: Clock,
    socket: Option<TcpStream>,
    has_seen_input: bool,
    /// The number of calls of `write`.
    pub writes: usize,
}

impl TcpHost {
    /// Creates a host that will connect to `server`, such as `"localhost:6379"`.
    ///
    /// # Errors
    /// Fails if the name has no address.
    pub fn new(server: impl ToSocketAddrs) -> io::Result<TcpHost> {
        Ok(TcpHost {
            addresses: server.to_socket_addrs()?.collect(),
            clock: Clock::new(),
            socket: None,
            has_seen_input: false,
            writes: 0,
        })
    }

    /// Sleeps as the driver has asked, or until standard input first has a line or ends.
    pub fn sleep(&mut self, sleep: Sleep) {
        let (stdin, mut sources) = (io::stdin(), Vec::new());
        // `poll` reports a closed pipe again and again, so the loop would never sleep.
        if !self.has_seen_input {
            sources.push(PollFd::new(&stdin, PollFlags::IN));
        }
        if let Some(socket) = &self.socket {
            let mut interest = PollFlags::IN;
            interest.set(PollFlags::OUT, sleep.wants_write);
            sources.push(PollFd::new(socket, interest));
        }
        // If a signal ends the sleep, the next step is only early.
        let _ = poll(
            &mut sources,
            Timespec::try_from(sleep.at_most).ok().as_ref(),
        );
        self.has_seen_input = self.has_seen_input || !sources[0].revents().is_empty();
    }

    /// Returns whether standard input has had a line, or has ended.
    pub fn has_seen_input(&self) -> bool {
        self.has_seen_input
    }

    fn socket(&self) -> io::Result<&TcpStream> {
        self.socket.as_ref().ok_or(ErrorKind::NotConnected.into())
    }
}

impl Host for TcpHost {
    type Error = io::Error;

    fn uptime(&mut self) -> Duration {
        self.clock.uptime()
    }

    fn random(&mut self) -> [u8; 16] {
        crate::secret().expect("the system has random bytes")
    }

    fn connect(&mut self) -> Poll<io::Result<()>> {
        if self.socket.is_none() {
            self.addresses.rotate_left(1);
            self.socket = Some(TcpStream::connect(self.addresses[0])?);
        }
        let socket = self.socket()?;
        socket.take_error()?.map_or(Ok(()), Err)?;
        let connected = socket.peer_addr().and_then(|_| socket.set_nodelay(true));
        pending_on(ErrorKind::NotConnected, connected)
    }

    fn read(&mut self, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        pending_on(ErrorKind::WouldBlock, self.socket()?.read(buffer))
    }

    fn write(&mut self, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writes += 1;
        pending_on(ErrorKind::WouldBlock, self.socket()?.write(bytes))
    }

    fn abort(&mut self) {
        if let Some(socket) = self.socket.take() {
            crate::abort(socket);
        }
    }

    fn unix_time(&mut self) -> Option<Duration> {
        UNIX_EPOCH.elapsed().ok()
    }
}

fn pending_on<T>(kind: ErrorKind, result: io::Result<T>) -> Poll<io::Result<T>> {
    match result {
        Err(error) if error.kind() == kind => Poll::Pending,
        result => Poll::Ready(result),
    }
}
