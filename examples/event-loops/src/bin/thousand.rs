//! Holds a thousand leases on one connection, with one thread and `mio`.
//!
//! Commands that are due together are sent in one write, so a loop can save writes by handling timeouts slightly late. This example also
//! shows how to connect without blocking. Readiness is edge-triggered, so the loop reads and writes until the socket would block.
//!
//! `cargo run -p tenure-event-loops --bin thousand -- 127.0.0.1:6379` ends when each lease was renewed five times.

#![forbid(unsafe_code)]

use std::error::Error;
use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use tenure_client::system::Clock;
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::leases::{EventKind, LeaseId, LeaseRequest, Options};
use tenure_core::names::Names;
use tenure_core::redis::{Output, RedisClient, RedisConfig};
use tenure_core::time::Tick;
use tenure_event_loops::{abort, arguments, secret, unix_ms};

const LEASES: usize = 1000;
const RENEWALS: usize = 5 * LEASES;
const LEASE: Duration = Duration::from_secs(3);
/// The minimum time between two calls of `handle_timeout`. Jitter spreads the renewals, and this interval groups them into batches. It is
/// much shorter than the margin, which is a tenth of the lease. A late call delays renewals, but is safe.
const TIMER_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum time between two readings of the clock while a lock is held. Timeouts do not count the time for which the machine is
/// suspended.
const CLOCK_CHECK: Duration = Duration::from_secs(1);

fn main() -> Result<(), Box<dyn Error>> {
    let [address] = arguments("ADDRESS")?;
    let config = RedisConfig::new(Names::new("lock:", "the mio example")?);
    let mut app = ManyLeases {
        address: address.parse()?,
        clock: Clock::new(),
        redis: RedisClient::new(config, unix_ms()),
        poll: Poll::new()?,
        transport: Transport::Closed,
        next_timeout_at: Tick::ZERO,
        held: Vec::new(),
        writes: 0,
        renewed: 0,
        released: 0,
        lost: 0,
    };
    for number in 0..LEASES {
        let name = format!("thousand:{number}");
        let request = LeaseRequest {
            name: name.as_bytes(),
            timing: LeaseConfig::new(LEASE).build()?,
            wait: Wait::Now,
            secret: secret()?,
            options: Options::default(),
            requested_at_ms: unix_ms(),
        };
        // Nothing is sent before the loop runs.
        app.redis.leases_mut().acquire(app.clock.now(), &request)?;
    }
    let mut events = Events::with_capacity(8);
    let mut writes_when_held = None;
    loop {
        app.finish_connect();
        app.read();
        app.handle_timeout();
        app.write()?;
        if writes_when_held.is_none() && app.held.len() == LEASES {
            writes_when_held = Some(app.writes);
            println!("{LEASES} held after {} writes", app.writes);
        }
        if let Some(before) = writes_when_held.take_if(|_| app.renewed >= RENEWALS) {
            let writes = app.writes - before;
            println!("{} renewals in {writes} writes", app.renewed);
            let now = app.clock.now();
            app.held
                .drain(..)
                .for_each(|id| app.redis.leases_mut().release(now, id));
            app.redis.close(now);
            // Send the releases now. The loop may sleep only when the client has no more output.
            continue;
        }
        if app.redis.is_finished() {
            println!("{} released, {} lost", app.released, app.lost);
            return Ok(());
        }
        app.sleep(&mut events)?;
    }
}

struct ManyLeases {
    address: SocketAddr,
    clock: Clock,
    redis: RedisClient,
    poll: Poll,
    transport: Transport,
    next_timeout_at: Tick,
    /// The leases that are held.
    held: Vec<LeaseId>,
    writes: usize,
    renewed: usize,
    released: usize,
    lost: usize,
}

enum Transport {
    Closed,
    /// The socket becomes writable when the attempt has succeeded or failed.
    Connecting(TcpStream),
    Open(TcpStream),
}

impl ManyLeases {
    /// Checks whether the connection attempt has ended. If it times out first, the client returns `Output::Disconnect`.
    fn finish_connect(&mut self) {
        let Transport::Connecting(socket) = &self.transport else {
            return;
        };
        let failed = match (socket.take_error(), socket.peer_addr()) {
            (Ok(None), Ok(_)) => None,
            (Ok(None), Err(error)) if error.kind() == ErrorKind::NotConnected => return,
            (Ok(Some(error)) | Err(error), _) | (_, Err(error)) => Some(error),
        };
        let now = self.clock.now();
        match (
            failed,
            std::mem::replace(&mut self.transport, Transport::Closed),
        ) {
            (None, Transport::Connecting(socket)) => {
                self.transport = Transport::Open(socket);
                self.redis.handle_connected(now);
            }
            (Some(error), _) => self.redis.handle_connect_failed(now, &error.to_string()),
            _ => {}
        }
    }

    /// Reads until the socket would block. Only then does `mio` report new bytes again.
    fn read(&mut self) {
        while let Transport::Open(socket) = &mut self.transport {
            let read = socket.read(self.redis.receive_buffer());
            let now = self.clock.now();
            match read {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Ok(0) | Err(_) => return self.redis.handle_disconnected(now),
                Ok(n) => self.redis.received(now, n),
            }
        }
    }

    fn handle_timeout(&mut self) {
        let now = self.clock.now();
        if now >= self.next_timeout_at {
            self.redis.handle_timeout(now);
            self.next_timeout_at = now + TIMER_INTERVAL;
        }
    }

    fn write(&mut self) -> io::Result<()> {
        loop {
            let now = self.clock.now();
            match self.redis.poll_output(now) {
                Output::Idle => return Ok(()),
                Output::Transmit(bytes) => {
                    let Transport::Open(socket) = &mut self.transport else {
                        self.redis.handle_disconnected(now);
                        continue;
                    };
                    match socket.write(bytes) {
                        // `mio` reports when the socket is writable again.
                        Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                        Err(error) if error.kind() == ErrorKind::Interrupted => {}
                        Ok(0) | Err(_) => self.redis.handle_disconnected(now),
                        Ok(n) => {
                            self.writes += 1;
                            self.redis.handle_transmitted(now, n);
                        }
                    }
                }
                Output::Connect => match self.start_connect() {
                    Ok(socket) => self.transport = Transport::Connecting(socket),
                    Err(error) => self.redis.handle_connect_failed(now, &error.to_string()),
                },
                Output::Disconnect => {
                    match std::mem::replace(&mut self.transport, Transport::Closed) {
                        Transport::Connecting(socket) | Transport::Open(socket) => abort(socket),
                        Transport::Closed => {}
                    }
                }
                Output::Lease(event) => match event.kind {
                    EventKind::Acquired { .. } => self.held.push(event.id),
                    EventKind::Renewed { .. } => self.renewed += 1,
                    EventKind::Released { .. } => self.released += 1,
                    EventKind::Lost { .. } => self.lost += 1,
                    kind => return Err(io::Error::other(format!("{kind:?}"))),
                },
                Output::Query(result) => eprintln!("{result:?}"),
                Output::Connection(event) => eprintln!("{event:?}"),
            }
        }
    }

    fn start_connect(&mut self) -> io::Result<TcpStream> {
        let mut socket = TcpStream::connect(self.address)?;
        socket.set_nodelay(true)?;
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.poll
            .registry()
            .register(&mut socket, Token(0), interest)?;
        Ok(socket)
    }

    fn sleep(&mut self, events: &mut Events) -> io::Result<()> {
        let now = self.clock.now();
        let until = self.redis.deadline().at(now);
        let mut timeout = until.map(|until| until.max(self.next_timeout_at).saturating_since(now));
        if self.redis.leases().holds_any_lock() {
            timeout = Some(timeout.unwrap_or(CLOCK_CHECK).min(CLOCK_CHECK));
        }
        match self.poll.poll(events, timeout) {
            Err(error) if error.kind() != ErrorKind::Interrupted => Err(error),
            _ => Ok(()),
        }
    }
}
