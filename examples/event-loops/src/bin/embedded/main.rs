//! Holds a lease on a microcontroller. The loop uses the traits of `embedded-io`, and no type of the standard library.
//!
//! A board has to provide a socket, a clock, random bytes and a way to sleep. The whole file is `#![no_std]`. Only `main` and the code
//! below it use `std`, to simulate a board. The core needs an allocator to manage many leases on one connection. A board without an
//! allocator can use `tenure_core::lease` directly.
//!
//! `cargo run -p tenure-event-loops --bin embedded -- 127.0.0.1:6379 NAME` opens the valve until its input ends.

#![no_std]
#![forbid(unsafe_code)]

extern crate std;
#[cfg(test)]
mod tests;

use core::time::Duration;

use embedded_io::{ErrorType, Read, ReadReady, Write, WriteReady};
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::error::ConfigError;
use tenure_core::leases::{EventKind, LeaseId, LeaseRequest, Options};
use tenure_core::names::Names;
use tenure_core::redis::{Output, RedisClient, RedisConfig};
use tenure_core::time::Tick;

/// The hardware that the loop needs.
trait Board {
    type Socket: Read + ReadReady + Write + WriteReady;
    /// Returns the time. The clock must never go back, and must keep running while the board sleeps.
    fn now(&mut self) -> Tick;
    /// Fills `bytes` from the hardware's random number generator. The bytes must be unpredictable.
    fn entropy(&mut self, bytes: &mut [u8]);
    /// Opens the connection within `timeout`.
    fn connect(&mut self, timeout: Duration) -> Option<Self::Socket>;
    /// Resets the connection, so that no unsent bytes arrive later.
    fn abort(&mut self, socket: Self::Socket);
    /// Sleeps until `until`, until the socket is ready, or until the switch changes. It may return early.
    fn wait(&mut self, socket: Option<&mut Self::Socket>, sending: bool, until: Tick);
    /// Returns whether the operator's switch is on.
    fn is_switched_on(&mut self) -> bool;
    /// Opens or closes the valve. Only one board at a time may open it.
    fn set_valve(&mut self, open: bool);
}

/// The longest sleep while nothing is due.
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// The maximum number of reads per iteration. Without a limit, a peer that never stops sending would delay the timeouts.
const MAX_READS: usize = 16;

/// Waits for the lock. Then keeps the valve open while the switch is on and the lock is held.
fn run<B: Board>(board: B, name: &[u8], lease: Duration) -> Result<(), ConfigError> {
    let mut device = Device::new(board, name, lease)?;
    while !device.redis.is_finished() {
        device.read();
        let now = device.board.now();
        device.redis.handle_timeout(now);
        if !device.board.is_switched_on() && !device.is_finishing {
            device.finish();
        }
        let blocked = device.write();
        // Read the clock again in every iteration, so that a delayed board closes the valve at once.
        let now = device.board.now();
        let held = device.redis.leases().is_held_at(device.lease, now);
        device.board.set_valve(held);
        let due = device.redis.deadline().at(now).unwrap_or(now + MAX_SLEEP);
        let socket = device.socket.as_mut();
        device.board.wait(socket, blocked, due.min(now + MAX_SLEEP));
    }
    Ok(())
}

struct Device<B: Board> {
    board: B,
    redis: RedisClient,
    lease: LeaseId,
    socket: Option<B::Socket>,
    is_finishing: bool,
}

impl<B: Board> Device<B> {
    fn new(mut board: B, name: &[u8], lease: Duration) -> Result<Device<B>, ConfigError> {
        let (mut secret, mut seed) = ([0; 16], [0; 8]);
        board.entropy(&mut secret);
        board.entropy(&mut seed);
        let names = Names::new("lock:", "the board example")?;
        let mut redis = RedisClient::new(RedisConfig::new(names), u64::from_le_bytes(seed));
        let request = LeaseRequest {
            name,
            timing: LeaseConfig::new(lease).build()?,
            wait: Wait::Forever,
            secret,
            // The board has no wall clock. `requested_at_ms` is only information for operators.
            options: Options::default(),
            requested_at_ms: 0,
        };
        let lease = redis.leases_mut().acquire(board.now(), &request)?;
        Ok(Device {
            board,
            redis,
            lease,
            socket: None,
            is_finishing: false,
        })
    }

    /// Reads the bytes that have arrived. A read can block, so this first checks that the socket is ready.
    fn read(&mut self) {
        let Some(socket) = &mut self.socket else {
            return;
        };
        for _ in 0..MAX_READS {
            let read = match socket.read_ready() {
                Ok(false) => return,
                Ok(true) => socket.read(self.redis.receive_buffer()),
                Err(error) => Err(error),
            };
            let now = self.board.now();
            match read {
                Ok(0) | Err(_) => return self.redis.handle_disconnected(now),
                Ok(n) => self.redis.received(now, n),
            }
        }
    }

    /// Handles the outputs of the client. Returns `true` if the socket accepts no more bytes.
    fn write(&mut self) -> bool {
        loop {
            // Read the clock before sending, because the validity counts from this time.
            let now = self.board.now();
            match self.redis.poll_output(now) {
                Output::Idle => return false,
                Output::Transmit(bytes) => {
                    let socket = self.socket.as_mut();
                    match socket.map(|socket| send(socket, bytes)) {
                        Some(Ok(0)) => return true,
                        Some(Ok(n)) => self.redis.handle_transmitted(now, n),
                        Some(Err(_)) | None => self.redis.handle_disconnected(now),
                    }
                }
                Output::Connect => {
                    let until = self.redis.deadline().at(now).unwrap_or(now + MAX_SLEEP);
                    self.socket = self.board.connect(until.saturating_since(now));
                    let now = self.board.now();
                    match self.socket {
                        Some(_) => self.redis.handle_connected(now),
                        None => self.redis.handle_connect_failed(now, ""),
                    }
                }
                Output::Disconnect => {
                    if let Some(socket) = self.socket.take() {
                        self.board.abort(socket);
                    }
                }
                Output::Lease(event) => match event.kind {
                    EventKind::Acquired { .. }
                    | EventKind::Renewed { .. }
                    | EventKind::RenewalFailed(_)
                    | EventKind::NoLongerHeld => {}
                    // For example, the lock was lost.
                    _ => self.finish(),
                },
                Output::Query(_) | Output::Connection(_) => {}
            }
        }
    }

    /// Releases the lock or cancels the request. The loop ends when the server confirms this, or when the lease has expired.
    fn finish(&mut self) {
        // Close the valve first, because the lock must not be free while the valve is open.
        self.board.set_valve(false);
        self.is_finishing = true;
        let now = self.board.now();
        self.redis.leases_mut().drop_guard(now, self.lease);
        self.redis.close(now);
    }
}

/// Sends as many bytes as the socket accepts without blocking.
fn send<S: Write + WriteReady>(socket: &mut S, bytes: &[u8]) -> Result<usize, S::Error> {
    match socket.write_ready()? {
        true => socket.write(bytes),
        false => Ok(0),
    }
}

// The rest of this file simulates a board on an operating system.

fn main() -> Result<(), std::boxed::Box<dyn core::error::Error>> {
    let [address, name] = tenure_event_loops::arguments("ADDRESS NAME")?;
    let board = HostBoard {
        address: address.parse()?,
        clock: tenure_client::system::Clock::new(),
        is_switched_on: true,
        is_open: false,
    };
    run(board, name.as_bytes(), Duration::from_secs(3))?;
    Ok(())
}

struct HostBoard {
    address: std::net::SocketAddr,
    clock: tenure_client::system::Clock,
    is_switched_on: bool,
    is_open: bool,
}

impl Board for HostBoard {
    type Socket = HostSocket;

    fn now(&mut self) -> Tick {
        self.clock.now()
    }

    fn entropy(&mut self, bytes: &mut [u8]) {
        tenure_client::system::entropy(bytes).expect("the system has entropy");
    }

    fn connect(&mut self, timeout: Duration) -> Option<HostSocket> {
        let timeout = timeout.max(Duration::from_millis(1));
        let socket = std::net::TcpStream::connect_timeout(&self.address, timeout).ok()?;
        socket.set_nodelay(true).ok()?;
        socket.set_nonblocking(true).ok()?;
        Some(HostSocket(socket))
    }

    fn abort(&mut self, HostSocket(socket): HostSocket) {
        tenure_event_loops::abort(socket);
    }

    fn wait(&mut self, socket: Option<&mut HostSocket>, sending: bool, until: Tick) {
        use rustix::event::{PollFd, PollFlags, poll};

        let (stdin, now) = (std::io::stdin(), self.clock.now());
        let mut sources = std::vec::Vec::new();
        if let Some(HostSocket(socket)) = &socket {
            let mut interest = PollFlags::IN;
            interest.set(PollFlags::OUT, sending);
            sources.push(PollFd::new(socket, interest));
        }
        if self.is_switched_on {
            sources.push(PollFd::new(&stdin, PollFlags::IN));
        }
        let timeout = rustix::event::Timespec::try_from(until.saturating_since(now)).ok();
        // The result does not matter, because the loop checks the socket and the clock itself.
        let _ = poll(&mut sources, timeout.as_ref());
        let has_input = sources.pop().is_some_and(|last| !last.revents().is_empty());
        drop(sources);
        if self.is_switched_on && has_input {
            self.is_switched_on =
                std::io::Read::read(&mut std::io::stdin(), &mut [0; 512]).unwrap_or(0) > 0;
        }
    }

    fn is_switched_on(&mut self) -> bool {
        self.is_switched_on
    }

    fn set_valve(&mut self, open: bool) {
        if core::mem::replace(&mut self.is_open, open) != open {
            std::println!("{}", if open { "open" } else { "closed" });
        }
    }
}

/// A non-blocking socket. The loop checks that it is ready before each read and write.
struct HostSocket(std::net::TcpStream);

impl HostSocket {
    fn is_ready(&self, interest: rustix::event::PollFlags) -> std::io::Result<bool> {
        let mut sources = [rustix::event::PollFd::new(&self.0, interest)];
        Ok(rustix::event::poll(&mut sources, Some(&Default::default()))? > 0)
    }
}

impl ErrorType for HostSocket {
    type Error = std::io::Error;
}

impl Read for HostSocket {
    fn read(&mut self, bytes: &mut [u8]) -> std::io::Result<usize> {
        std::io::Read::read(&mut self.0, bytes)
    }
}

impl ReadReady for HostSocket {
    fn read_ready(&mut self) -> std::io::Result<bool> {
        self.is_ready(rustix::event::PollFlags::IN)
    }
}

impl Write for HostSocket {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        std::io::Write::write(&mut self.0, bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl WriteReady for HostSocket {
    fn write_ready(&mut self) -> std::io::Result<bool> {
        self.is_ready(rustix::event::PollFlags::OUT)
    }
}
