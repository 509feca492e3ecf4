//! One lock on Redis or Valkey without an allocator: a `Lease` and the codec on fixed buffers.
//!
//! Copy this file and `swap.lua`, and implement [`Board`]. The lock excludes every other client of
//! Tenure that uses the same key, but takes no place in the queue of a fair lock.

use core::task::{Poll, ready};
use core::time::Duration;

use tenure_core::config::{Timing, Wait};
use tenure_core::error::{ConnectionFault, Failure, ServerError};
use tenure_core::lease::{Lease, LeaseEvent, LeaseOp, OpKind, Outcome, State};
use tenure_core::resp::{Arg, Limits, Scanner, Value, encode, read};
use tenure_core::time::Tick;

/// Executes every operation, so that the comparison and the write are one step.
const SWAP: &str = include_str!("swap.lua");
/// The attempt that stands for a missing key in that script.
const FREE: u32 = 0;
/// The attempt that keeps a released lock taken until its minimum hold time ends.
const RELEASED: u32 = u32::MAX;
/// A token continues with the secret and the attempt. `tenure status` shows the label `board`.
const TOKEN_START: &[u8] = b"tn1:p:0:board.";
const MAX_KEY_LENGTH: usize = 128;
const BUFFER_SIZE: usize = SWAP.len() + MAX_KEY_LENGTH + 320;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// If many boards share a server, let this delay grow after each failure.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
const ON_REPLICA: [Failure; 2] = [
    Failure::Server(ServerError::ReadOnly),
    Failure::Server(ServerError::MasterDown),
];

/// A clock, random bytes and one connection. No method may block.
pub(crate) trait Board {
    /// Reads a clock that never wraps or goes back, and that runs while the board sleeps.
    fn now(&mut self) -> Tick;
    /// Returns new bytes, which differ between boards and after each reset.
    fn random(&mut self) -> [u8; 16];
    /// Starts or continues to connect. That includes TLS and the login, if the server needs them.
    ///
    /// Behind a proxy, wait for the reply to the login or to a `PING`. A proxy accepts connections
    /// while its server is down, and seven unanswered attempts end any wait.
    fn connect(&mut self) -> Poll<Result<(), ConnectionFault>>;
    /// Takes some of the bytes, and returns their number. They must go out without another call.
    fn write(&mut self, bytes: &[u8]) -> Poll<Result<usize, ConnectionFault>>;
    /// Returns the number of bytes that have arrived. Zero is the end of the connection.
    fn read(&mut self, buffer: &mut [u8]) -> Poll<Result<usize, ConnectionFault>>;
    /// Resets the connection, so that none of its bytes arrive later, in either direction.
    fn abort(&mut self);
}

/// One request for a lock. Create a new one to acquire the lock again.
pub(crate) struct Lock<'a, B> {
    /// Each lock needs its own connection, or it could take another's reply for a grant.
    pub(crate) board: &'a mut B,
    lease: Lease,
    key: &'static str,
    /// In hexadecimal digits.
    secret: [u8; 32],
    link: Link,
    /// Holds the command, and then its reply.
    buffer: [u8; BUFFER_SIZE],
}

#[derive(Clone, Copy)]
enum Link {
    Down { retry_at: Tick },
    Connecting { until: Tick },
    Idle,
    Busy(Exchange),
}

/// An operation that awaits its reply.
#[derive(Clone, Copy)]
struct Exchange {
    op: LeaseOp,
    sent_at: Tick,
    until: Tick,
    length: usize,
    written: usize,
    received: usize,
}

impl<'a, B: Board> Lock<'a, B> {
    /// With Tenure's default prefix, the lock `pump` has the key `lock:pump`.
    ///
    /// # Panics
    /// If the key is longer than [`MAX_KEY_LENGTH`].
    pub(crate) fn new(
        board: &'a mut B,
        key: &'static str,
        timing: Timing,
        wait: Wait,
    ) -> Lock<'a, B> {
        assert!(key.len() <= MAX_KEY_LENGTH, "the key is too long");
        // An earlier request may have left a reply on the connection.
        board.abort();

        let now = board.now();
        let seed = u128::from_le_bytes(board.random()) as u64;
        let mut lease = Lease::new(now, timing, wait, 2 * CONNECT_TIMEOUT, seed);
        lease.start_attempts(now);

        let secret = u128::from_le_bytes(board.random());
        let digit = |index| b"0123456789abcdef"[(secret >> (4 * index)) as usize % 16];
        Lock {
            board,
            lease,
            key,
            secret: core::array::from_fn(digit),
            link: Link::Down { retry_at: now },
            buffer: [0; BUFFER_SIZE],
        }
    }

    /// Ask before each step of the work.
    pub(crate) fn is_held(&mut self) -> bool {
        self.lease.is_held_at(self.board.now())
    }

    /// Call this when the work has stopped, also after a loss. If the server is unreachable, the
    /// release is retried for about one lease.
    pub(crate) fn release(&mut self) {
        self.lease.release(self.board.now());
    }

    pub(crate) fn is_done(&self) -> bool {
        self.lease.state() == State::Done && !self.lease.has_events()
    }

    /// Takes one step. Call this every few milliseconds, until [`is_done`](Lock::is_done).
    pub(crate) fn poll(&mut self) -> Option<LeaseEvent> {
        // The lease has room for few events, so they go first.
        if !self.lease.has_events() {
            let now = self.board.now();
            self.link = match self.link {
                Link::Down { retry_at } if now < retry_at => self.link,
                Link::Down { .. } => self.begin_to_connect(now),
                Link::Connecting { until } => self.connect(until),
                Link::Idle => self.begin_exchange(now),
                Link::Busy(exchange) => self.continue_exchange(exchange),
            };
            self.lease.handle_timeout(self.board.now());
        }
        self.lease.poll_event()
    }

    fn begin_to_connect(&self, now: Tick) -> Link {
        let until = now + CONNECT_TIMEOUT.min(self.lease.max_connect_time(now));
        Link::Connecting { until }
    }

    fn connect(&mut self, until: Tick) -> Link {
        let fault = match self.board.connect() {
            Poll::Ready(Ok(())) => {
                self.lease.handle_connection_up(self.board.now());
                return Link::Idle;
            }
            Poll::Ready(Err(fault)) => fault,
            Poll::Pending if self.board.now() < until => return self.link,
            Poll::Pending => ConnectionFault::ConnectTimedOut,
        };
        let failure = Failure::Connection(fault);
        self.lease
            .handle_connection_failed(self.board.now(), failure);
        self.disconnect()
    }

    fn disconnect(&mut self) -> Link {
        self.board.abort();
        self.lease.handle_connection_down(self.board.now());
        let retry_at = self.board.now() + RECONNECT_DELAY;
        Link::Down { retry_at }
    }

    fn begin_exchange(&mut self, now: Tick) -> Link {
        let Some(op) = self.lease.poll_op() else {
            return Link::Idle;
        };
        Link::Busy(Exchange {
            op,
            // The lease counts from here, before the first byte is written.
            sent_at: now,
            // The deadline of the lease does not cover a missing reply.
            until: now + self.lease.reply_timeout(),
            length: self.encode(op.kind, now),
            written: 0,
            received: 0,
        })
    }

    fn continue_exchange(&mut self, mut exchange: Exchange) -> Link {
        let seq = exchange.op.seq;
        let fault = match self.transfer(&mut exchange) {
            Poll::Ready(Ok(outcome)) => {
                self.lease.handle_outcome(self.board.now(), seq, outcome);
                return match outcome {
                    // After a failover, a new connection may reach the primary.
                    Outcome::Failed { failure, .. } if ON_REPLICA.contains(&failure) => {
                        self.disconnect()
                    }
                    _ => Link::Idle,
                };
            }
            Poll::Ready(Err(fault)) => fault,
            Poll::Pending if self.board.now() < exchange.until => return Link::Busy(exchange),
            Poll::Pending => ConnectionFault::ReplyOverdue,
        };
        let outcome = Outcome::Unanswered {
            maybe_executed: exchange.written > 0,
            failure: Failure::Connection(fault),
        };
        self.lease.handle_outcome(self.board.now(), seq, outcome);
        self.disconnect()
    }

    /// Writes the rest of the command, and reads its reply.
    fn transfer(&mut self, exchange: &mut Exchange) -> Poll<Result<Outcome, ConnectionFault>> {
        while exchange.written < exchange.length {
            match ready!(
                self.board
                    .write(&self.buffer[exchange.written..exchange.length])
            )? {
                0 => return Poll::Pending,
                count => exchange.written += count,
            }
        }
        while exchange.received < self.buffer.len() {
            match ready!(self.board.read(&mut self.buffer[exchange.received..]))? {
                0 => return Poll::Ready(Err(ConnectionFault::Closed)),
                count => exchange.received += count,
            }
            let reply = &self.buffer[..exchange.received];
            let length = Scanner::new(Limits::DEFAULT).scan(reply);
            match length.map_err(ConnectionFault::Protocol)? {
                Some(length) if length < reply.len() => break,
                Some(_) => return Poll::Ready(self.decode(exchange, read(reply))),
                None => {}
            }
        }
        Poll::Ready(Err(ConnectionFault::UnexpectedReply))
    }

    /// Writes the command into the buffer, and returns its length.
    fn encode(&mut self, kind: OpKind, now: Tick) -> usize {
        let mut ttl_ms = self.lease.timing().lease_ms();
        let (new, expected): (u32, &[u32]) = match kind {
            OpKind::Acquire { attempt } => (attempt, &[FREE]),
            OpKind::Renew { attempt } => (attempt, &[attempt]),
            OpKind::ReplaceOldToken { attempt, old } | OpKind::RotateToken { attempt, old } => {
                (attempt, &[old])
            }
            OpKind::Read { .. } => (FREE, &[]),
            OpKind::Release => {
                let attempts = self.lease.attempts_to_clean_up();
                match self.lease.remaining_min_hold_time(now) {
                    Some(rest) => {
                        ttl_ms = (rest.as_micros() as u64).div_ceil(1_000);
                        (RELEASED, attempts.holder_token_attempts())
                    }
                    None => (FREE, attempts.as_slice()),
                }
            }
        };
        let prefix = [TOKEN_START, &self.secret, b"."];
        let start = [
            "EVAL".into(),
            SWAP.into(),
            Arg::Int(1),
            self.key.into(),
            Arg::Parts(&prefix),
            ttl_ms.into(),
            Arg::Int(new.into()),
        ];

        // A lease remembers at most eight attempts.
        let mut args = [Arg::Int(0); 15];
        args[..start.len()].copy_from_slice(&start);
        for (index, attempt) in expected.iter().enumerate() {
            args[start.len() + index] = Arg::Int((*attempt).into());
        }
        let args = &args[..start.len() + expected.len()];
        encode(args, &mut self.buffer).expect("the buffer fits the longest command")
    }

    fn decode(&self, exchange: &Exchange, reply: Value<'_>) -> Result<Outcome, ConnectionFault> {
        // `None` if another request has the lock.
        let found = match (reply.as_int(), reply.error().map(ServerError::of)) {
            (Some(attempt), _) => u32::try_from(attempt).ok(),
            // The key of a shared lock is not a string.
            (_, Some(ServerError::WrongType)) => None,
            (_, Some(error)) => {
                return Ok(Outcome::Failed {
                    failure: Failure::Server(error),
                    // The script changes the token last, but a proxy can fail after it.
                    maybe_executed: error == ServerError::UpstreamFailure,
                });
            }
            (None, None) => return Err(ConnectionFault::UnexpectedReply),
        };

        let sent_at = exchange.sent_at;
        Ok(match exchange.op.kind {
            OpKind::Release => {
                let held = self.lease.attempts_to_clean_up().holder_token_attempts();
                let was_held = found.is_some_and(|attempt| held.contains(&attempt));
                Outcome::Released { was_held }
            }
            OpKind::Acquire { .. } if found == Some(FREE) => Outcome::Granted { sent_at },
            OpKind::Renew { attempt: old }
            | OpKind::ReplaceOldToken { old, .. }
            | OpKind::RotateToken { old, .. }
                if found == Some(old) =>
            {
                Outcome::Granted { sent_at }
            }
            OpKind::Read { attempt } if found == Some(attempt) => Outcome::StillHeld,
            _ if found == Some(FREE) => Outcome::Gone,
            _ => Outcome::Refused {
                own_attempt: found,
                remaining: None,
                will_notify: false,
            },
        })
    }
}
