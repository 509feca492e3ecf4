//! A client for Redis and Valkey that keeps many leases on one connection. It combines [`leases`], [`commands`](crate::commands) and
//! [`connection`](crate::connection), and decides when to reconnect. It does no I/O itself.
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
//! redis.leases_mut().acquire(now, &LeaseRequest { name: b"a", timing, wait: Wait::Forever, options: Options::default(), secret: [1; 16], requested_at_ms: 0 })?;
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
mod queries;
mod replica_delay;
mod server_checks;
#[cfg(test)]
mod tests;

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use crate::commands::{Capabilities, Exchange, PartialReply, QueryExchange};
use crate::connection::{Connection, Incoming, Response, ServerInfo, UnansweredRequest};
use crate::error::{ConnectionFault, Failure, ServerError};
use crate::lease::OpKind;
use crate::leases::{self, LeaseTable, Op};
use crate::names::escape_text;
use crate::queries::{Queries, QueryResult};
use crate::resp::encode_to;
use crate::rng::Rng;
use crate::time::{Deadline, DeadlineReason, Tick};
pub use config::RedisConfig;
pub use events::{ConnectionEvent, NoNotifications};
use events::{handle_push, report_notifications_unavailable};
use queries::RequestTag;
use server_checks::ServerChecks;

/// When the transmit buffer reaches this size, further operations wait in their queue, where they are easier to cancel.
const MAX_UNSENT_BYTES: usize = 16 * 1024;
/// The maximum delay before the first attempt to reconnect. The maximum doubles with each failure, up to
/// [`RedisConfig::max_reconnect_delay`].
const INITIAL_RECONNECT_BACKOFF: Duration = Duration::from_millis(10);

/// What the driver has to do next.
#[derive(Debug)]
#[must_use]
pub enum Output<'a> {
    /// Report this event to the caller that requested the lock.
    Lease(leases::LockEvent),
    /// Return this result to the caller that made the query.
    Query(QueryResult),
    /// Report this event to the observers of the connection.
    Connection(ConnectionEvent),
    /// Abort the connection, or the attempt to connect. Do not close it gracefully: the transport must discard its buffered bytes, so that
    /// they cannot reach the server later.
    Disconnect,
    /// Connect, then call [`RedisClient::handle_connected`] or [`RedisClient::handle_connect_failed`].
    Connect,
    /// Send as many of these bytes as the transport accepts, then call [`RedisClient::handle_transmitted`].
    Transmit(&'a [u8]),
    /// There is nothing to do until new input arrives or [`RedisClient::deadline`] is reached.
    Idle,
}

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
    connection_events: VecDeque<ConnectionEvent>,
    must_disconnect: bool,
    /// The number of failed connections since the last successful write to a lock.
    failed_connection_count: u32,
    /// A fault and its error message. The client first processes the remaining replies, and then ends the connection with this fault.
    pending_fault: Option<(ConnectionFault, Vec<u8>)>,
    client_tracking_retry: ClientTrackingRetry,
    partial_reply: PartialReply,
    /// The longest time that the server may wait for replicas during any one of the unanswered commands.
    longest_replica_wait: Duration,
    /// The reason in the last `NoNotifications` event, kept to avoid duplicate events. Reset to `None` when a notification arrives.
    last_reported_polling_reason: Option<NoNotifications>,
    rng: Rng,
}

impl RedisClient {
    /// Creates a client that is not connected yet. `seed` initializes the random jitter of all delays.
    pub fn new(config: RedisConfig, seed: u64) -> RedisClient {
        RedisClient {
            connection: Connection::new(config.connection.clone()),
            leases: LeaseTable::new(config.names.clone(), seed)
                .with_timeouts(config.connect_timeout, config.reply_timeout)
                .with_max_poll_interval(config.max_poll_interval),
            queries: Queries::new(
                config.names.clone(),
                config.connect_timeout + config.reply_timeout,
            ),
            server_checks: ServerChecks::default(),
            config,
            capabilities: Capabilities::of(&ServerInfo::default()),
            state: ConnectionState::Down(Tick::ZERO),
            connection_events: VecDeque::new(),
            must_disconnect: false,
            failed_connection_count: 0,
            pending_fault: None,
            client_tracking_retry: ClientTrackingRetry::No,
            partial_reply: PartialReply::default(),
            longest_replica_wait: Duration::ZERO,
            last_reported_polling_reason: None,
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
    /// lock. The results arrive as [`Output::Lease`]. Call only the table's methods for requests: this client takes the table's operations
    /// and events, and passes in the replies.
    ///
    /// With [token rotation](leases::Options::rotate_token), also [provide random bytes](LeaseTable::provide_random_bytes) before each
    /// call of [`poll_output`](RedisClient::poll_output) while the connection [is up](RedisClient::is_up).
    pub fn leases_mut(&mut self) -> &mut LeaseTable {
        &mut self.leases
    }

    /// Closes the client. All requests and queries fail, and all held locks are reported as lost. The client continues to release locks
    /// until [`is_finished`](RedisClient::is_finished) returns `true`.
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
        if !matches!(self.state, ConnectionState::Down(_)) {
            self.handle_fault(now, ConnectionFault::Closed, &[]);
        }
    }

    /// Returns the buffer for incoming bytes. The driver fills it from the transport.
    pub fn receive_buffer(&mut self) -> &mut [u8] {
        self.connection.receive_buffer()
    }

    /// Processes the first `n` bytes of [`receive_buffer`](RedisClient::receive_buffer). Get `now` from the clock after you have read these
    /// bytes.
    pub fn received(&mut self, now: Tick, n: usize) {
        self.connection.received(n);
        let fault = self.process_received(now);
        if fault.is_none() && self.client_tracking_retry == ClientTrackingRetry::Now {
            self.client_tracking_retry = ClientTrackingRetry::No;
            self.capabilities.start_tracking();
            self.connection.start_tracking();
        }
        if let Some(fault) = fault {
            self.handle_fault(now, fault, &[]);
        } else if let Some((fault, reason_text)) = self.pending_fault.take() {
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
        if let Some(event) = self.connection_events.pop_front() {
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

    /// Processes everything that has arrived. Returns a fault if the server violates the protocol or refuses the handshake.
    fn process_received(&mut self, now: Tick) -> Option<ConnectionFault> {
        loop {
            match self.connection.poll() {
                Ok(None) => return None,
                Ok(Some(Incoming::Ready(info)))
                    if self.config.refuse_server_that_may_evict_keys =>
                {
                    self.check_eviction(info)
                }
                Ok(Some(Incoming::Ready(info))) => self.handle_connection_ready(now, info),
                Ok(Some(Incoming::TrackingReply(error_text))) => {
                    self.capabilities.set_tracking(error_text.is_none());
                    let is_temporary = |text| ServerError::of(text).is_temporary();
                    if error_text.is_some_and(is_temporary) {
                        self.client_tracking_retry = ClientTrackingRetry::AfterNextWrite;
                    } else if let Some(text) = error_text {
                        let reason = NoNotifications::Refused(escape_text(text).into());
                        report_notifications_unavailable(
                            &mut self.last_reported_polling_reason,
                            &mut self.connection_events,
                            reason,
                        );
                    }
                }
                Ok(Some(Incoming::Push(push))) => {
                    if handle_push(&push, now, &mut self.leases) && self.capabilities.is_tracking()
                    {
                        self.last_reported_polling_reason = None;
                    }
                }
                Ok(Some(Incoming::Response(reply))) => {
                    let error = reply.value.error().map(ServerError::of);
                    if error == Some(ServerError::ReadOnly) {
                        self.pending_fault = Some((ConnectionFault::BecameReplica, Vec::new()));
                    }
                    // Treat the server as healthy again only after a successful write. A read is not enough: a replica answers reads, but
                    // cannot grant locks.
                    let is_write = || match reply.tag {
                        RequestTag::Lease(exchange)
                            if reply.remaining_replies < exchange.extra_reply_count() =>
                        {
                            false
                        }
                        RequestTag::Lease(exchange) => {
                            !matches!(exchange.op.kind, OpKind::Read { .. })
                        }
                        RequestTag::Query(_) | RequestTag::ServerCheck(_) => false,
                    };
                    let awaits_write = self.failed_connection_count > 0
                        || self.client_tracking_retry == ClientTrackingRetry::AfterNextWrite;
                    if awaits_write
                        && error.is_none()
                        && is_write()
                        && self.state == ConnectionState::Up
                    {
                        self.failed_connection_count = 0;
                        if self.client_tracking_retry == ClientTrackingRetry::AfterNextWrite {
                            self.client_tracking_retry = ClientTrackingRetry::Now;
                        }
                    }
                    match reply.tag {
                        RequestTag::Lease(exchange) => {
                            let was_tracking = self.capabilities.is_tracking();
                            let (leases, capabilities) = (&mut self.leases, &mut self.capabilities);
                            let (reply, partial_reply) =
                                (with_tag(exchange, &reply), &mut self.partial_reply);
                            let next_exchange = Exchange::handle_reply(
                                &reply,
                                now,
                                leases,
                                capabilities,
                                partial_reply,
                            );
                            if let Some(next_exchange) = next_exchange {
                                self.submit(&next_exchange);
                            }
                            let reason = if self.leases.take_missed_notification() {
                                Some(NoNotifications::MissedNotification)
                            } else if self.leases.take_tracking_overflow() {
                                Some(NoNotifications::TrackingTableFull)
                            } else {
                                let lost_permission =
                                    was_tracking && !self.capabilities.is_tracking();
                                lost_permission.then_some(NoNotifications::NoPermission)
                            };
                            if let Some(reason) = reason {
                                self.capabilities.set_tracking(false);
                                report_notifications_unavailable(
                                    &mut self.last_reported_polling_reason,
                                    &mut self.connection_events,
                                    reason,
                                );
                            }
                        }
                        RequestTag::Query(query_exchange) => {
                            let reply = with_tag(query_exchange, &reply);
                            let (queries, capabilities) =
                                (&mut self.queries, &mut self.capabilities);
                            let leases = &mut self.leases;
                            QueryExchange::handle_reply(&reply, now, queries, leases, capabilities);
                        }
                        RequestTag::ServerCheck(section) => {
                            let (events, value) = (&mut self.connection_events, &reply.value);
                            match self.server_checks.handle_reply(section, value, events) {
                                Ok(Some(info)) => self.handle_connection_ready(now, info),
                                Ok(None) => {}
                                Err(fault_and_text) => self.pending_fault = Some(fault_and_text),
                            }
                        }
                    }
                }
                Err(fault) => return Some(fault),
            }
        }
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
        } else if !self.submit_query_step() {
            self.submit_next_server_check();
        }
    }

    fn submit(&mut self, exchange: &Exchange) {
        let replica_delay = self.replica_delay(exchange.replicas);
        let Some(command) = &self.leases.command(&exchange.op) else {
            return;
        };
        let timeout = self.leases.reply_timeout(&exchange.op) + replica_delay;
        if self.connection.is_ready() {
            self.connection
                .submit(RequestTag::Lease(*exchange), timeout, |out| {
                    exchange.commands(command, |args| encode_to(args, out))
                });
        }
    }

    /// Removes a cancelled operation from the transmit buffer, unless part of it has already been sent.
    #[cold]
    fn withdraw(&mut self, now: Tick, op: &Op) {
        let is_same = |exchange: &Exchange| exchange.op.id == op.id && exchange.op.seq == op.seq;
        if self
            .connection
            .remove_unsent(|tag| matches!(tag, RequestTag::Lease(exchange) if is_same(exchange)))
        {
            self.leases.handle_unsent_op(now, *op);
        }
    }

    fn handle_connection_ready(&mut self, now: Tick, info: ServerInfo) {
        self.state = ConnectionState::Up;
        self.capabilities = Capabilities::of(&info);
        self.connection_events.push_back(ConnectionEvent::Up(info));
        if self.config.notifications && info.protocol >= 3 {
            self.capabilities.start_tracking();
            self.connection.start_tracking();
        } else if self.config.notifications {
            let reason = NoNotifications::NoResp3;
            report_notifications_unavailable(
                &mut self.last_reported_polling_reason,
                &mut self.connection_events,
                reason,
            );
        }
        self.server_checks
            .schedule_if_enabled(self.config.check_server_settings);
        self.leases.handle_connection_up(now);
        self.queries.handle_connection_up();
    }

    /// Ends the connection, or the attempt to connect, because of a fault. Reports the server's error message if there is one, and
    /// `reason_text` otherwise.
    fn handle_fault(&mut self, now: Tick, fault: ConnectionFault, reason_text: &[u8]) {
        let was_up = self.state == ConnectionState::Up;
        let failure = Failure::Connection(fault);
        let (leases, queries, partial_reply) =
            (&mut self.leases, &mut self.queries, &mut self.partial_reply);
        self.connection
            .end(|request: UnansweredRequest<RequestTag>| match request.tag {
                RequestTag::Lease(exchange) => {
                    exchange.handle_no_reply(
                        now,
                        leases,
                        partial_reply,
                        request.maybe_executed,
                        failure,
                    );
                }
                RequestTag::Query(query_exchange) => {
                    queries.handle_no_reply(query_exchange.id, request.maybe_executed, fault)
                }
                RequestTag::ServerCheck(_) => {}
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
            self.connection_events
                .push_back(ConnectionEvent::Down(fault));
        } else {
            let text = (!text.is_empty()).then(|| escape_text(text).into_boxed_str());
            let event = ConnectionEvent::ConnectFailed { fault, text };
            self.connection_events.push_back(event);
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
        self.config
            .connect_timeout
            .min(self.leases.max_connect_time(now))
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
