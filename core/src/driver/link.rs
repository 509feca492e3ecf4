//! Moves the bytes of one connection between the host and the client.

use alloc::string::ToString;
use core::task::Poll;
use core::time::Duration;

use super::Host;
use super::machine::Machine;
use crate::error::ConnectionFault;
use crate::redis::Peer;
use crate::time::Tick;

/// Without this limit, a peer that never stops sending would keep the timeouts from being handled.
const MAX_READS_PER_STEP: usize = 16;
/// How long the host may refuse every byte while no reply is due. A reply timeout would be too
/// short for a modem that has to wake up.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const WRITE_TIMED_OUT: &str = "the socket has accepted no bytes for 30 s";

/// Explains a connection that the server has closed during the handshake.
const ADVICE: &str = "if this port uses TLS, the host or transport must encrypt; \
    a proxy that disconnects at HELLO is not supported";

/// One connection. The host must have selected it before each call.
#[derive(Debug)]
pub(super) struct Link<P> {
    pub(super) peer: P,
    state: State,
    /// The end of [`WRITE_TIMEOUT`], while the host refuses to write.
    pub(super) write_deadline: Option<Tick>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Down,
    Connecting,
    Flushed,
    Unflushed,
}

/// What a link has achieved. For several links, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Progress {
    Idle,
    /// It waits for the host to connect, write or flush.
    Blocked,
    /// The client may have new output.
    Made,
    /// The same for a new connection. Some hosts report it as readable only after a pending read.
    Connected,
}

impl<P: Peer> Link<P> {
    pub(super) fn new(peer: P) -> Link<P> {
        Link {
            peer,
            state: State::Down,
            write_deadline: None,
        }
    }

    pub(super) fn is_down(&self) -> bool {
        self.state == State::Down
    }

    pub(super) fn connect(&mut self) {
        debug_assert!(self.is_down());
        self.state = State::Connecting;
    }

    pub(super) fn abort(&mut self, host: &mut impl Host) {
        self.state = State::Down;
        self.write_deadline = None;
        host.abort();
    }

    /// Reads what has arrived. Returns whether there may be more.
    pub(super) fn receive(&mut self, machine: &mut Machine<impl Host>) -> bool {
        for _ in 0..MAX_READS_PER_STEP {
            if matches!(self.state, State::Down | State::Connecting) {
                return false;
            }
            let Some(buffer) = self.peer.receive_buffer(&mut machine.redis) else {
                return false;
            };
            // Even a pending read can make output, such as the next message of a TLS handshake.
            self.state = State::Unflushed;
            let Poll::Ready(result) = machine.host.read(buffer) else {
                return false;
            };
            // Read the clock after the socket, so that a late reply cannot extend an expired lock.
            let now = machine.now();
            match result {
                _ if !self.peer.is_open(&mut machine.redis) => {}
                Ok(count @ 1..) => self.peer.received(&mut machine.redis, now, count),
                ended => self.handle_end(machine, now, ended.err()),
            }
        }
        true
    }

    /// Handles the result of a write.
    pub(super) fn handle_write<H: Host>(
        &mut self,
        machine: &mut Machine<H>,
        now: Tick,
        written: Poll<Result<usize, H::Error>>,
    ) -> Progress {
        match written {
            Poll::Pending | Poll::Ready(Ok(0)) => {
                // The host's buffer may be full, and then only a flush makes room.
                if self.state == State::Unflushed && self.flush(machine, now) == Progress::Made {
                    return Progress::Made;
                }
                // Only a refusal checks the deadline, so a socket that is writable again is never
                // given up.
                let redis = &mut machine.redis;
                if self.peer.has_timeout(redis)
                    || now < *self.write_deadline.get_or_insert(now + WRITE_TIMEOUT)
                {
                    return Progress::Blocked;
                }
                self.peer.handle_end(redis, now, Some(WRITE_TIMED_OUT), "");
            }
            Poll::Ready(Ok(count)) => {
                self.state = State::Unflushed;
                self.write_deadline = None;
                self.peer.handle_transmitted(&mut machine.redis, count);
            }
            Poll::Ready(Err(error)) => self.handle_end(machine, now, Some(error)),
        }
        Progress::Made
    }

    /// Connects or flushes, when the client has nothing to send.
    pub(super) fn tend<H: Host>(&mut self, machine: &mut Machine<H>, now: Tick) -> Progress {
        match self.state {
            // The refused request was withdrawn. Only another write can tell a slow socket from a
            // dead one.
            _ if self.write_deadline.is_some() => {
                self.peer.submit_ping(&mut machine.redis);
                Progress::Made
            }
            State::Down | State::Flushed => Progress::Idle,
            State::Unflushed => self.flush(machine, now),
            State::Connecting => match machine.host.connect() {
                Poll::Pending => Progress::Blocked,
                Poll::Ready(Ok(())) => {
                    self.state = State::Flushed;
                    self.peer.handle_connected(&mut machine.redis);
                    Progress::Connected
                }
                Poll::Ready(Err(error)) => {
                    self.abort(&mut machine.host);
                    let fault = match H::is_tls_refusal(&error) {
                        true => ConnectionFault::TlsRefused,
                        false => ConnectionFault::ConnectFailed,
                    };
                    let text = error.to_string();
                    self.peer
                        .fail(&mut machine.redis, now, fault, text.as_bytes());
                    Progress::Made
                }
            },
        }
    }

    fn flush(&mut self, machine: &mut Machine<impl Host>, now: Tick) -> Progress {
        match machine.host.flush() {
            Poll::Pending => return Progress::Blocked,
            Poll::Ready(Ok(())) => self.state = State::Flushed,
            Poll::Ready(Err(error)) => self.handle_end(machine, now, Some(error)),
        }
        Progress::Made
    }

    /// Handles a connection that has failed, or that the server has closed.
    #[cold]
    fn handle_end<H: Host>(&self, machine: &mut Machine<H>, now: Tick, error: Option<H::Error>) {
        let text = error.map(|error| error.to_string());
        (self.peer).handle_end(&mut machine.redis, now, text.as_deref(), ADVICE);
    }
}
