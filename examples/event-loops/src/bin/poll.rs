//! Holds one lease with `poll(2)` and a socket of the standard library.
//!
//! Read this example first. It shows the four steps of the loop: read, handle timeouts, write and sleep.
//!
//! `cargo run -p tenure-event-loops --bin poll -- 127.0.0.1:6379 NAME` holds the lock until you enter a line or its input ends.

#![forbid(unsafe_code)]

use std::error::Error;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::ExitCode;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use tenure_client::system::Clock;
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::leases::{EventKind, LeaseId, LeaseRequest, Options};
use tenure_core::names::Names;
use tenure_core::redis::{Output, RedisClient, RedisConfig};
use tenure_event_loops::{abort, arguments, secret, unix_ms};

const LEASE: Duration = Duration::from_secs(3);
/// The maximum time between two readings of the clock while a lock is held. Timeouts do not count the time for which the machine is
/// suspended.
const CLOCK_CHECK: Duration = Duration::from_secs(1);
/// The maximum number of reads per iteration. Without a limit, a peer that never stops sending would delay the timeouts.
const MAX_READS: usize = 16;

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let [address, name] = arguments("ADDRESS NAME")?;
    let clock = Clock::new();
    let config = RedisConfig::new(Names::new("lock:", "the poll example")?);
    // The seed is only used for jitter.
    let mut redis = RedisClient::new(config, unix_ms());
    let request = LeaseRequest {
        name: name.as_bytes(),
        timing: LeaseConfig::new(LEASE).build()?,
        wait: Wait::Forever,
        secret: secret()?,
        options: Options::default(),
        requested_at_ms: unix_ms(),
    };
    let lease = redis.leases_mut().acquire(clock.now(), &request)?;
    let mut app = OneLease {
        address: address.parse()?,
        clock,
        redis,
        lease,
        socket: None,
        is_write_blocked: false,
        exit_status: None,
    };
    let mut watches_stdin = true;
    loop {
        app.read();
        // Read first, so that the client does not give up a lock whose renewal was already confirmed.
        app.redis.handle_timeout(app.clock.now());
        app.write();
        if let Some(status) = app.exit_status.filter(|_| app.redis.is_finished()) {
            return Ok(ExitCode::from(status));
        }
        if app.sleep(watches_stdin)? {
            watches_stdin = false;
            app.finish();
        }
    }
}

struct OneLease {
    address: SocketAddr,
    clock: Clock,
    redis: RedisClient,
    lease: LeaseId,
    socket: Option<TcpStream>,
    /// Whether the socket accepts no more bytes for now.
    is_write_blocked: bool,
    /// The exit status. It is set when the request or the lock has ended.
    exit_status: Option<u8>,
}

impl OneLease {
    /// Reads the bytes that have arrived.
    fn read(&mut self) {
        let Some(socket) = &mut self.socket else {
            return;
        };
        for _ in 0..MAX_READS {
            let read = socket.read(self.redis.receive_buffer());
            // Read the clock after the socket, so that a late reply cannot extend a lock that has expired.
            let now = self.clock.now();
            match read {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // The client also has to know when the stream has ended.
                Ok(0) | Err(_) => return self.redis.handle_disconnected(now),
                Ok(n) => self.redis.received(now, n),
            }
        }
    }

    /// Handles the outputs of the client, until it is idle or the socket accepts no more bytes.
    fn write(&mut self) {
        self.is_write_blocked = false;
        loop {
            // Read the clock before sending, because the validity counts from this time.
            let now = self.clock.now();
            match self.redis.poll_output(now) {
                Output::Idle => return,
                Output::Transmit(bytes) => {
                    let Some(socket) = &mut self.socket else {
                        return self.redis.handle_disconnected(now);
                    };
                    match socket.write(bytes) {
                        Err(error) if error.kind() == ErrorKind::WouldBlock => {
                            self.is_write_blocked = true;
                            return;
                        }
                        Err(error) if error.kind() == ErrorKind::Interrupted => {}
                        Ok(0) | Err(_) => self.redis.handle_disconnected(now),
                        // After a partial write, the client offers the remaining bytes again.
                        Ok(n) => self.redis.handle_transmitted(now, n),
                    }
                }
                Output::Connect => self.connect(),
                Output::Disconnect => {
                    if let Some(socket) = self.socket.take() {
                        abort(socket);
                    }
                }
                Output::Lease(event) => self.handle_event(&event.kind),
                Output::Query(result) => eprintln!("{result:?}"),
                Output::Connection(event) => eprintln!("{event:?}"),
            }
        }
    }

    /// Connects to the server. Blocks at most until the next deadline, because the lock may have to be given up then.
    fn connect(&mut self) {
        let now = self.clock.now();
        let until = self.redis.deadline().at(now).unwrap_or(now + LEASE);
        let timeout = until.saturating_since(now).max(Duration::from_millis(1));
        let connected = TcpStream::connect_timeout(&self.address, timeout).and_then(|socket| {
            socket.set_nonblocking(true)?;
            socket.set_nodelay(true)?;
            Ok(socket)
        });
        let now = self.clock.now();
        match connected {
            Ok(socket) => {
                self.socket = Some(socket);
                self.redis.handle_connected(now);
            }
            Err(error) => self.redis.handle_connect_failed(now, &error.to_string()),
        }
    }

    fn handle_event(&mut self, kind: &EventKind) {
        let now = self.clock.now();
        let status = match kind {
            EventKind::Acquired { .. } => return println!("held"),
            EventKind::Renewed { .. } => return println!("renewed"),
            EventKind::Released { confirmed } => {
                println!("released, confirmed: {confirmed}");
                0
            }
            // A real program stops its work here, by `lost.stop_by` at the latest. Until then, the key still excludes other clients.
            EventKind::Lost { lost, .. } => {
                println!("lost: {}", lost.cause);
                1
            }
            EventKind::Failed(report) => {
                println!("failed: {:?}", report.failure);
                1
            }
            _ => return,
        };
        self.exit_status = Some(status);
        // The work has ended, so the lock and the client are no longer needed.
        self.redis.leases_mut().drop_guard(now, self.lease);
        self.redis.close(now);
    }

    /// Releases the lock or cancels the request.
    fn finish(&mut self) {
        let now = self.clock.now();
        if self.redis.leases().is_held_at(self.lease, now) {
            self.redis.leases_mut().release(now, self.lease);
        } else {
            self.exit_status.get_or_insert(1);
            self.redis.leases_mut().drop_guard(now, self.lease);
            self.redis.close(now);
        }
    }

    /// Sleeps until the next deadline, or until a descriptor is ready. Returns whether standard input is ready.
    fn sleep(&self, watches_stdin: bool) -> io::Result<bool> {
        let now = self.clock.now();
        let mut until = self.redis.deadline().at(now);
        if self.redis.leases().holds_any_lock() {
            until = Some(until.unwrap_or(now + CLOCK_CHECK).min(now + CLOCK_CHECK));
        }
        let timeout = until.and_then(|until| Timespec::try_from(until.saturating_since(now)).ok());
        let stdin = io::stdin();
        let mut sources = Vec::new();
        if let Some(socket) = &self.socket {
            let mut interest = PollFlags::IN;
            interest.set(PollFlags::OUT, self.is_write_blocked);
            sources.push(PollFd::new(socket, interest));
        }
        // Leave out standard input once it is not needed. `poll` always reports a closed pipe, so the loop would never sleep.
        if watches_stdin {
            sources.push(PollFd::new(&stdin, PollFlags::IN));
        }
        match poll(&mut sources, timeout.as_ref()) {
            Ok(_) => Ok(watches_stdin
                && sources
                    .last()
                    .is_some_and(|last| !last.revents().is_empty())),
            Err(Errno::INTR) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}
