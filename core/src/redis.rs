//! A client for Redis and Valkey that keeps many leases on one connection. It combines [`leases`](crate::leases),
//! [`commands`](crate::commands) and [`connection`](crate::connection), and decides when to reconnect. It does no I/O itself.
//!
//! A driver owns the transport and the clock, and repeats these steps:
//!
//! 1. Read from the transport into [`receive_buffer`](RedisClient::receive_buffer) and call [`received`](RedisClient::received). Repeat
//!    this until the transport has no more bytes.
//! 2. Call [`handle_timeout`](RedisClient::handle_timeout). Always do step 1 first. Otherwise a command could time out while its reply is
//!    waiting to be read.
//! 3. Call [`poll_output`](RedisClient::poll_output) and do what the returned [`Output`] says. Repeat this until the output is
//!    [`Output::Idle`]. If the transport accepts no more bytes, go to the next step.
//! 4. Sleep until [`deadline`](RedisClient::deadline), until the transport is readable, or until another thread makes a request. If some
//!    bytes could not be sent, also wake up when the transport is writable.
//!
//! Pass the current time as `now` in every call. If several threads share the client, any of them can make a request. After making a
//! request, a thread must call `poll_output` itself and handle the output, as in step 3 above.
//!
//! ```
//! use core::time::Duration;
//! use tenure_core::config::{LeaseConfig, Wait};
//! use tenure_core::leases::{EventKind, Options, LeaseRequest};
//! use tenure_core::redis::{ConnectionEvent, RedisClient, RedisConfig, Output};
//! use tenure_core::names::Names;
//! use tenure_core::time::Tick;
//!
//! let now = Tick::from_micros(0);
//! let mut config = RedisConfig::new(Names::new("lock:", "doc")?);
//! // The server of this example sends no notifications.
//! config.notifications = false;
//! let mut redis = RedisClient::new(config, 1);
//! let timing = LeaseConfig::new(Duration::from_secs(30)).build()?;
//! let secret = [1; 16]; // 16 new random bytes for every request
//! let request = LeaseRequest { name: b"a", timing, wait: Wait::Forever, options: Options::default(), secret, requested_at_ms: 0 };
//! redis.leases_mut().acquire(now, &request)?;
//!
//! # let mut greeted = false;
//! let acquired = loop {
//!     match redis.poll_output(now) {
//!         Output::Connect => redis.handle_connected(now),
//!         Output::Disconnect => {}
//!         Output::Transmit(bytes) => {
//!             // A server that knows only two replies.
//!             let reply: &[u8] = if bytes.starts_with(b"*2\r\n$5\r\nHELLO") { b"%1\r\n+proto\r\n:3\r\n" } else { b"_\r\n" };
//!             let n = bytes.len();
//!             redis.handle_transmitted(now, n);
//!             redis.receive_buffer()[..reply.len()].copy_from_slice(reply);
//!             redis.received(now, reply.len());
//!         }
//!         Output::Connection(ConnectionEvent::Up(info)) => assert_eq!(info.protocol, 3),
//!         Output::Lease(event) => break event,
//!         other => panic!("{other:?}"),
//!     }
//! };
//! assert!(matches!(acquired.kind, EventKind::Acquired { .. }));
//! # Ok::<(), tenure_core::error::ConfigError>(())
//! ```

mod config;
mod events;
mod output;
mod queries;
mod replica_delay;
mod server_checks;
#[cfg(test)]
mod tests;

use alloc::vec::Vec;
use core::time::Duration;

use crate::commands::{Capabilities, Exchange, InfoSection, PartialReply, QueryExchange};
use crate::connection::{Connection, Incoming, Response, ServerInfo};
use crate::error::{ConnectionFault, Failure, ServerError};
use crate::lease::OpKind;
use crate::leases::{LeaseTable, Op};
use crate::names::escape_text;
use crate::queries::Queries;
use crate::resp::encode_to;
use crate::rng::Rng;
use crate::time::{Deadline, DeadlineReason, Tick, micros};
pub use config::RedisConfig;
pub use events::{ConnectionEvent, NoNotifications};
use events::{ConnectionEvents, handle_push};
pub use output::Output;
use queries::RequestTag;
use server_checks::{FaultWithText, ServerChecks};

/// When the transmit buffer reaches this size, further operations wait in their queue, where they are easier to cancel.
const MAX_UNSENT_BYTES: usize = 16 * 1024;
/// The maximum delay before the first attempt to reconnect. The maximum doubles with each failure, up to
/// [`RedisConfig::max_reconnect_delay`].
const INITIAL_RECONNECT_BACKOFF: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnectionState {
    /// Not connected. Contains the earliest time for the next attempt to connect.
    Down(Tick),
    /// Connecting, or in the handshake. Contains the time at which the attempt times out.
    Opening(Tick),
    Up,
}

/// Whether `CLIENT TRACKING` has to be sent again. A server refuses this command while it loads its data or runs a long script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientTrackingRetry {
    No,
    /// Send `CLIENT TRACKING` again after the next successful write to a lock.
    AfterNextWrite,
    Now,
}

/// A client for Redis and Valkey. It does no I/O itself. The [module](self) describes how to drive it.
///
/// A clone of the client holds the same locks with the same tokens, just like a process in a cloned virtual machine. If the original and
/// the clone use the same server, [token rotation](crate::leases::Options::rotate_token) detects that the lock has two holders.
#[derive(Clone, Debug)]
pub struct RedisClient {
    config: RedisConfig,
    connection: Connection<RequestTag>,
    leases: LeaseTable,
    queries: Queries,
    server_checks: ServerChecks,
    capabilities: Capabilities,
    state: ConnectionState,
    events: ConnectionEvents,
    must_disconnect: bool,
    /// Whether the server said in the last handshake that it is a replica.
    is_on_replica: bool,
    /// The number of failed connections since the last successful write to a lock.
    failed_connection_count: u32,
    /// A fault and its error message. The client first processes the remaining replies, and then ends the connection with this fault.
    pending_fault: Option<FaultWithText>,
    client_tracking_retry: ClientTrackingRetry,
    partial_reply: PartialReply,
    /// The longest time that the server may wait for replicas during any one of the unanswered commands, in milliseconds.
    longest_replica_wait_ms: u32,
    rng: Rng,
}

impl RedisClient {
    /// Creates a client that is not connected yet. `seed` determines random delays and how keys are hashed. If untrusted users can
    /// choose names of locks, `seed` must be random.
    pub fn new(config: RedisConfig, seed: u64) -> RedisClient {
        let query_timeout = config.connect_timeout + config.reply_timeout;
        RedisClient {
            connection: Connection::new(config.connection.clone()),
            leases: LeaseTable::new(config.names.clone(), seed)
                .with_timeouts(config.connect_timeout, config.reply_timeout)
                .with_max_poll_interval(config.max_poll_interval),
            queries: Queries::new(config.names.clone(), query_timeout),
            server_checks: ServerChecks::default(),
            config,
            capabilities: Capabilities::of(&ServerInfo::default()),
            state: ConnectionState::Down(Tick::ZERO),
            events: ConnectionEvents::default(),
            must_disconnect: false,
            is_on_replica: false,
            failed_connection_count: 0,
            pending_fault: None,
            client_tracking_retry: ClientTrackingRetry::No,
            partial_reply: PartialReply::default(),
            longest_replica_wait_ms: 0,
            rng: Rng::new(seed ^ 0x6a09_e667_f3bc_c908),
        }
    }

    // ---- getters ----

    /// Returns the table of leases.
    pub fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    /// Whether the connection is up.
    pub fn is_up(&self) -> bool {
        self.state == ConnectionState::Up
    }

    /// Returns the number of commands on the connection that have no reply yet.
    pub fn unanswered_count(&self) -> usize {
        self.connection.unanswered_count()
    }

    /// Whether the client was closed, and all its leases have ended.
    pub fn is_finished(&self) -> bool {
        self.leases.is_finished()
    }

    /// Whether the client needs a connection now.
    fn needs_connection(&self) -> bool {
        let is_unused =
            self.config.connects_on_demand && self.leases.is_empty() && self.queries.is_empty();
        !(is_unused || self.is_finished())
    }

    /// Returns when to call [`handle_timeout`](RedisClient::handle_timeout). Always call [`poll_output`](RedisClient::poll_output) before
    /// you sleep: the deadline can be in the future even though output is pending.
    #[inline]
    pub fn deadline(&self) -> Deadline {
        let connection_deadline = match self.state {
            ConnectionState::Down(_) if !self.needs_connection() => Deadline::Never,
            ConnectionState::Down(due_at) | ConnectionState::Opening(due_at) => {
                Deadline::At(due_at, DeadlineReason::Reconnect)
            }
            ConnectionState::Up => self.connection.deadline(),
        };
        connection_deadline
            .or_earlier(self.leases.timer())
            .or_earlier(self.queries.timer())
    }

    // ---- requests ----

    /// Returns the table of leases, to [acquire](LeaseTable::acquire), [renew](LeaseTable::renew_now) or [release](LeaseTable::release) a
    /// lock. The results arrive as [`Output::Lease`]. Do not call the table's `poll_*` and `handle_*` methods, because this client calls
    /// them itself. Use [`RedisClient::close`] and [`RedisClient::deadline`] instead of the table's methods with these names.
    ///
    /// With [token rotation](crate::leases::Options::rotate_token), also [provide random bytes](LeaseTable::provide_random_bytes) before
    /// each call of [`poll_output`](RedisClient::poll_output) while the connection [is up](RedisClient::is_up).
    pub fn leases_mut(&mut self) -> &mut LeaseTable {
        &mut self.leases
    }

    /// Closes the client. All requests and queries fail, and all held locks are reported as lost. Call
    /// [`drop_guard`](LeaseTable::drop_guard) for each lost lock, or it stays taken until its lease ends. Keep driving the client until
    /// [`is_finished`](RedisClient::is_finished) returns `true`.
    pub fn close(&mut self, now: Tick) {
        self.leases.close(now);
        self.queries
            .close(|id| queries::withdraw(&mut self.connection, id));
    }

    // ---- inputs ----

    /// Tells the client that the transport is connected.
    pub fn handle_connected(&mut self, _now: Tick) {
        if matches!(self.state, ConnectionState::Opening(_)) && self.connection.is_closed() {
            self.connection.open();
        }
    }

    /// Tells the client that the transport could not connect. `reason_text` is a human-readable message and can be empty.
    pub fn handle_connect_failed(&mut self, now: Tick, reason_text: &str) {
        if matches!(self.state, ConnectionState::Opening(_)) {
            self.handle_fault(now, ConnectionFault::ConnectFailed, reason_text.as_bytes());
        }
    }

    /// Tells the client that the transport could not connect because of a permanent TLS error. Waiting requests fail at once. The client
    /// keeps trying to connect, in case somebody replaces the certificate.
    pub fn handle_permanent_tls_error(&mut self, now: Tick, reason_text: &str) {
        if matches!(self.state, ConnectionState::Opening(_)) {
            self.handle_fault(now, ConnectionFault::TlsRefused, reason_text.as_bytes());
        }
    }

    /// Tells the client that the server has closed the connection, or that reading or writing has failed.
    pub fn handle_disconnected(&mut self, now: Tick) {
        let advice: &[u8] = match self.state {
            ConnectionState::Down(_) => return,
            // A port for TLS closes the connection when it receives a command in plain text.
            ConnectionState::Opening(_) => {
                b"if this port uses TLS, the URL must begin with rediss://"
            }
            ConnectionState::Up => b"",
        };
        self.handle_fault(now, ConnectionFault::Closed, advice);
    }

    /// Returns the buffer for incoming bytes. The driver fills it from the transport.
    #[inline(always)]
    pub fn receive_buffer(&mut self) -> &mut [u8] {
        self.connection.receive_buffer()
    }

    /// Processes the first `n` bytes of [`receive_buffer`](RedisClient::receive_buffer). Get `now` from the clock after you have read these
    /// bytes.
    pub fn received(&mut self, now: Tick, n: usize) {
        self.connection.received(n);
        if let Err(fault) = self.process_received(now) {
            return self.handle_fault(now, fault, &[]);
        }
        if self.client_tracking_retry == ClientTrackingRetry::Now {
            self.start_tracking();
        }
        if let Some((fault, reason_text)) = self.pending_fault.take() {
            self.handle_fault(now, fault, &reason_text);
        }
    }

    /// Tells the client that the transport has accepted the first `n` bytes of the last [`Output::Transmit`]. After each write to the
    /// transport, call this before any other method. Until then, the client assumes that the bytes are unsent, and could discard a command
    /// that is already on its way.
    pub fn handle_transmitted(&mut self, _now: Tick, n: usize) {
        self.connection.handle_transmitted(n);
    }

    /// Handles every timeout that is due at `now`. Process all bytes that have arrived before you call this.
    pub fn handle_timeout(&mut self, now: Tick) {
        match self.state {
            ConnectionState::Opening(until) if now >= until => {
                self.handle_fault(now, ConnectionFault::ConnectTimedOut, &[])
            }
            ConnectionState::Up if self.connection.is_reply_overdue(now) => {
                self.handle_fault(now, ConnectionFault::ReplyOverdue, &[])
            }
            _ => {}
        }
        self.leases.handle_timeout(now);
        self.queries
            .handle_timeout(now, |id| queries::withdraw(&mut self.connection, id));
    }

    // ---- output ----

    /// Returns what the driver must do next. Call this repeatedly, until it returns `Output::Idle` or the transport accepts no more bytes.
    /// The [module documentation](self) shows the driver's whole loop.
    #[inline(always)] // Lets the compiler merge these branches with the caller's `match`, which avoids copying the `Output`.
    pub fn poll_output(&mut self, now: Tick) -> Output<'_> {
        while let Some(op) = self.leases.poll_cancelled_op() {
            self.withdraw(now, &op);
        }
        if let Some(event) = self.leases.poll_event() {
            return Output::Lease(event);
        }
        if let Some(result) = self.queries.poll_result() {
            return Output::Query(result);
        }
        if let Some(event) = self.events.queue.pop_front() {
            return Output::Connection(event);
        }
        if core::mem::take(&mut self.must_disconnect) {
            return Output::Disconnect;
        }
        match self.state {
            ConnectionState::Down(retry_at) if now >= retry_at && self.needs_connection() => {
                self.state = ConnectionState::Opening(now + self.connect_timeout(now));
                return Output::Connect;
            }
            ConnectionState::Up if self.is_on_replica && self.leases.has_queued_ops() => {
                self.leave_replica(now);
                return Output::Disconnect;
            }
            ConnectionState::Up => {
                // Fill the transmit buffer only up to the limit. Further operations stay in their queue, where they are easier to cancel.
                while self.wants_to_send() && self.connection.unsent_len() < MAX_UNSENT_BYTES {
                    self.encode_next_request(now);
                }
            }
            _ => {}
        }
        if self.connection.unsent_len() > 0 {
            return Output::Transmit(self.connection.transmit(now));
        }
        Output::Idle
    }

    // ---- helpers ----

    /// Processes everything that has arrived. Fails if the server violates the protocol or refuses the handshake.
    fn process_received(&mut self, now: Tick) -> Result<(), ConnectionFault> {
        loop {
            let (leases, capabilities) = (&mut self.leases, &mut self.capabilities);
            match self.connection.poll() {
                Err(fault) => return Err(fault),
                Ok(None) => return Ok(()),
                // With `replica-read-only no`, a replica would grant locks that its primary does not know.
                Ok(Some(Incoming::Ready(info))) if info.is_replica && !leases.is_empty() => {
                    return Err(ConnectionFault::Handshake(ServerError::ReadOnly));
                }
                Ok(Some(Incoming::Ready(info)))
                    if self.config.refuse_server_that_may_evict_keys =>
                {
                    self.check_eviction(info)
                }
                Ok(Some(Incoming::Ready(info))) => self.handle_connection_ready(now, info),
                Ok(Some(Incoming::TrackingReply(None))) => capabilities.set_tracking(true),
                Ok(Some(Incoming::TrackingReply(Some(text)))) => {
                    capabilities.set_tracking(false);
                    let reason = NoNotifications::Refused(escape_text(text).into());
                    match ServerError::of(text).is_temporary() {
                        true => self.client_tracking_retry = ClientTrackingRetry::AfterNextWrite,
                        false => self.events.report_polling(reason),
                    }
                }
                Ok(Some(Incoming::Push(push))) => {
                    if handle_push(&push, now, leases) && capabilities.is_tracking() {
                        self.events.last_polling_reason = None;
                    }
                }
                Ok(Some(Incoming::Response(ref reply))) => {
                    let error = reply.value.error().map(ServerError::of);
                    if error == Some(ServerError::ReadOnly) {
                        self.pending_fault = Some((ConnectionFault::BecameReplica, Vec::new()));
                    }
                    match reply.tag {
                        RequestTag::Lease(ref exchange) => {
                            let (reply, partial) =
                                (with_tag(exchange, reply), &mut self.partial_reply);
                            let (was_tracking, remaining_replies) =
                                (capabilities.is_tracking(), reply.remaining_replies);
                            let next =
                                Exchange::handle_reply(&reply, now, leases, capabilities, partial);
                            if error.is_none() {
                                self.mark_healthy_after_write(exchange, remaining_replies);
                            }
                            if let Some(next_exchange) = next {
                                self.submit_follow_up(next_exchange);
                            }
                            self.check_notifications(now, was_tracking);
                        }
                        RequestTag::Query(exchange) => {
                            let (reply, queries) = (with_tag(exchange, reply), &mut self.queries);
                            QueryExchange::handle_reply(&reply, now, queries, leases, capabilities);
                        }
                        RequestTag::ServerCheck(section) => {
                            let (events, value) = (&mut self.events, &reply.value);
                            match self.server_checks.handle_reply(section, value, events) {
                                Ok(Some(info)) => self.handle_connection_ready(now, info),
                                Ok(None) => {}
                                Err(fault_and_text) => self.pending_fault = Some(fault_and_text),
                            }
                        }
                    }
                }
            }
        }
    }

    /// Treats the server as healthy again if it has answered a write without an error. A read is not enough: a replica answers reads, but
    /// cannot grant locks.
    fn mark_healthy_after_write(&mut self, exchange: &Exchange, remaining_replies: u8) {
        let awaits_write = self.client_tracking_retry == ClientTrackingRetry::AfterNextWrite;
        if (awaits_write || self.failed_connection_count > 0)
            && remaining_replies >= exchange.extra_reply_count()
            && !matches!(exchange.op.kind, OpKind::Read { .. })
        {
            self.failed_connection_count = 0;
            if awaits_write {
                self.client_tracking_retry = ClientTrackingRetry::Now;
            }
        }
    }

    /// Switches to polling if the last reply has shown that notifications are unreliable or not permitted.
    fn check_notifications(&mut self, now: Tick, was_tracking: bool) {
        let reason = if self.leases.take_missed_notification() {
            NoNotifications::MissedNotification
        } else if self.leases.take_tracking_overflow() {
            NoNotifications::TrackingTableFull
        } else if was_tracking && !self.capabilities.is_tracking() {
            NoNotifications::NoPermission
        } else {
            return;
        };
        self.capabilities.set_tracking(false);
        self.leases.handle_notifications_off(now);
        self.events.report_polling(reason);
    }

    fn start_tracking(&mut self) {
        self.client_tracking_retry = ClientTrackingRetry::No;
        self.capabilities.start_tracking();
        self.connection.start_tracking();
    }

    fn wants_to_send(&self) -> bool {
        self.leases.has_queued_ops()
            || self.queries.has_ready_queries()
            || !self.server_checks.pending_sections.is_empty()
    }

    /// Encodes the next operation of a lease, the next step of a query, or the next check of the server.
    #[inline(never)] // Most calls of `poll_output` have nothing to encode.
    fn encode_next_request(&mut self, now: Tick) {
        if let Some(op) = self.leases.poll_op(now) {
            self.submit(&Exchange::new(&self.capabilities, op));
        } else if let Some(id) = self.queries.next_ready_query() {
            self.submit_query_step(id);
        } else if let Some(section) = self.server_checks.pending_sections.pop() {
            self.submit_info_command(section);
        }
    }

    #[inline(always)]
    fn submit(&mut self, exchange: &Exchange) {
        let replica_delay_us = self.replica_delay_us(exchange.replicas);
        let op = &exchange.op;
        let (Some(lease), Some(command)) = (self.leases.lease(op.id), &self.leases.command(op))
        else {
            return;
        };
        // Adding microseconds is faster than adding two `Duration`s.
        let timeout_us = micros(lease.reply_timeout()).saturating_add(replica_delay_us);
        let timeout = Duration::from_micros(timeout_us);
        let tag = RequestTag::Lease(*exchange);
        self.connection.submit(tag, timeout, |out| {
            exchange.commands(
                command,
                #[inline(always)]
                |args| encode_to(args, out),
            )
        });
    }

    /// Submits the next commands of an operation that needs several round trips.
    #[cold] // Keeps a second inlined copy of `submit` out of the loop over the replies.
    fn submit_follow_up(&mut self, exchange: Exchange) {
        self.submit(&exchange);
    }

    /// Removes a cancelled operation from the transmit buffer, unless part of it has already been sent.
    #[cold]
    fn withdraw(&mut self, now: Tick, op: &Op) {
        let is_same = |tag: &RequestTag| match tag {
            RequestTag::Lease(exchange) => exchange.op.id == op.id && exchange.op.seq == op.seq,
            _ => false,
        };
        if self.connection.remove_unsent(is_same) {
            self.leases.handle_unsent_op(now, *op);
        }
    }

    fn handle_connection_ready(&mut self, now: Tick, info: ServerInfo) {
        self.state = ConnectionState::Up;
        self.is_on_replica = info.is_replica;
        self.capabilities = Capabilities::of(&info);
        self.events.report(ConnectionEvent::Up(info));
        if self.config.notifications && info.protocol >= 3 {
            self.start_tracking();
        } else if self.config.notifications {
            self.events.report_polling(NoNotifications::NoResp3);
        }
        if self.config.check_server_settings {
            let sections = [InfoSection::Persistence, InfoSection::Memory];
            self.server_checks.pending_sections = sections.into();
        }
        self.leases.handle_connection_up(now);
        self.queries.handle_connection_up();
    }

    /// Ends a connection to a replica, which may only answer queries. The next handshake shows whether the server is still a replica.
    #[cold]
    fn leave_replica(&mut self, now: Tick) {
        self.handle_fault(now, ConnectionFault::BecameReplica, &[]);
        self.must_disconnect = false;
    }

    /// Ends the connection, or the attempt to connect, because of a fault. Reports the server's error message if there is one, and
    /// `reason_text` otherwise.
    fn handle_fault(&mut self, now: Tick, fault: ConnectionFault, reason_text: &[u8]) {
        let was_up = self.state == ConnectionState::Up;
        let failure = Failure::Connection(fault);
        self.connection.end(|request| {
            let (partial, maybe_executed) = (&mut self.partial_reply, request.maybe_executed);
            match request.tag {
                RequestTag::Lease(exchange) => exchange.handle_no_reply(
                    now,
                    &mut self.leases,
                    partial,
                    maybe_executed,
                    failure,
                ),
                RequestTag::Query(step) => {
                    self.queries.handle_no_reply(step.id, maybe_executed, fault)
                }
                RequestTag::ServerCheck(_) => {}
            }
        });
        self.server_checks.clear();
        self.partial_reply = PartialReply::default();
        (self.pending_fault, self.client_tracking_retry) = (None, ClientTrackingRetry::No);
        // If the attempt to connect has failed, there is no connection to abort.
        self.must_disconnect |= fault != ConnectionFault::ConnectFailed;
        let text = match self.connection.fault_text() {
            [] => reason_text,
            text => text,
        };
        if was_up {
            self.leases.handle_connection_down(now);
            self.events.report(ConnectionEvent::Down(fault));
        } else {
            let text = (!text.is_empty()).then(|| escape_text(text).into_boxed_str());
            let event = ConnectionEvent::ConnectFailed { fault, text };
            self.events.report(event);
        }
        self.queries.handle_connection_failed(failure, text);
        if !was_up || !fault.is_temporary() {
            self.leases.handle_connection_failed(now, failure, text);
        }
        self.state = ConnectionState::Down(now + self.reconnect_delay());
    }

    /// Returns how long to wait before reconnecting. The delay is random, and its maximum doubles with every failure. If the client holds
    /// locks, the delay is at most a quarter of their shortest reply timeout.
    fn reconnect_delay(&mut self) -> Duration {
        let max_delay = INITIAL_RECONNECT_BACKOFF * (1 << self.failed_connection_count.min(7));
        let max_delay = max_delay
            .min(self.config.max_reconnect_delay)
            .min(self.leases.shortest_reply_timeout() / 4);
        self.failed_connection_count = self.failed_connection_count.saturating_add(1);
        self.rng.duration_up_to(max_delay)
    }

    fn connect_timeout(&self, now: Tick) -> Duration {
        let limit = self.leases.max_connect_time(now);
        self.config.connect_timeout.min(limit)
    }
}

/// Returns the same reply with another tag.
fn with_tag<'a, T>(tag: T, reply: &Response<'a, RequestTag>) -> Response<'a, T> {
    Response {
        tag,
        value: reply.value,
        sent_at: reply.sent_at,
        remaining_replies: reply.remaining_replies,
    }
}
