//! The state machine of a client. It is protected by the client's mutex.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tenure_core::error::ConfigError;
use tenure_core::leases::{self, LeaseId, LeaseRequest, LeaseTable};
use tenure_core::queries::{Query, QueryId, QueryResult};
use tenure_core::redis::{ConnectionEvent, RedisClient};
use tenure_core::time::Tick;

use crate::observers::clock_comparison::ClockStep;
use crate::types::error::Error;

/// The state machine of a client. It contains the client's leases and the connection to the store.
/// There are three implementations: for Redis, for the in-memory store, and for stores that
/// implement [`Engine`](crate::engine::Engine).
pub(crate) trait Backend: Send + 'static {
    fn leases(&self) -> &LeaseTable;
    fn leases_mut(&mut self) -> &mut LeaseTable;
    /// Adds a request to the lease table. Fails if the request is invalid, or has an option that
    /// this store does not support.
    fn acquire(&mut self, now: Tick, request: &LeaseRequest<'_>) -> Result<LeaseId, Error>;
    fn start_query(&mut self, now: Tick, query: &Query) -> Result<QueryId, ConfigError>;
    fn cancel_query(&mut self, id: QueryId);
    /// Returns the client of Redis and Valkey, for what only they can do.
    fn redis_mut(&mut self) -> Option<&mut RedisClient> {
        None
    }
    fn close(&mut self, now: Tick);
    fn handle_timeout(&mut self, now: Tick);
    /// Returns the time by which the driver must run again, or `Tick::MAX` if there is none.
    fn deadline(&self, now: Tick) -> Tick;
    /// Returns whether commands can be sent now.
    fn is_connected(&self) -> bool;
    /// Returns whether a connection is up. A client of a cluster accepts commands without one.
    fn has_connection(&self) -> bool {
        self.is_connected()
    }
    /// Sends or executes commands until there is an event to return. Never blocks. Returns `None`
    /// if there is nothing more to do for now.
    fn poll_backend_event(&mut self, now: Tick) -> Option<BackendEvent>;
    /// Processes received data. If `cx` is given, its task is woken when more data arrives. Only
    /// the driver passes its `cx`.
    fn receive(&mut self, _cx: Option<&mut Context<'_>>) -> ReceiveResult {
        ReceiveResult::default()
    }
    /// Returns whether the calling task may read its own reply from the socket. Returns `false` if
    /// only the driver may read, for example because more than one command is in flight.
    fn caller_may_read(&self) -> bool {
        false
    }
    /// Reads once from the socket, and returns the time at which the data was processed. If nothing
    /// has arrived, returns `None`, and the task is woken when data arrives.
    fn read_once(&mut self, _cx: &mut Context<'_>) -> Option<Tick> {
        None
    }
    /// Returns the number of commands that still wait for a reply, or `None` if there is no
    /// connection.
    fn in_flight_count(&self) -> Option<usize> {
        None
    }
    /// Waits until the socket accepts more data, so that sending can continue.
    fn poll_send(&mut self, _cx: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
    /// Returns whether there is unsent data that only the driver can send.
    fn needs_driver(&self) -> bool {
        false
    }
    /// Makes the next [`receive`](Backend::receive) try every socket, even those that the runtime
    /// has not reported as ready.
    fn recheck_sockets(&mut self) {}
    /// Returns whether a socket is expected to become ready soon, as for a reply.
    fn awaits_socket(&self) -> bool {
        false
    }
    /// Returns how many replies the caller must read before it closes the connection. Closing
    /// earlier could lose commands. Returns `None` if closing is already safe, or if only the
    /// driver can read from this connection.
    fn replies_needed_before_close(&self) -> Option<usize> {
        None
    }
    /// Keeps unanswered attempts from arriving after the end of the program. The first reply to a
    /// closed socket ends the connection, so the clean-up behind such an attempt would be lost.
    fn give_up_replies(&mut self) {}
    /// Closes the connection. The driver calls this when all requests and locks have ended.
    fn shut_down(&mut self);
    /// Returns the runner that makes blocking calls to a file or a database. Returns `None` for
    /// Redis and for the in-memory store.
    fn call_runner(&self) -> Option<Arc<dyn CallRunner>> {
        None
    }
    /// Returns the longest time that a blocking call can last beyond the wait of a request.
    fn longest_overrun(&self) -> Duration {
        Duration::ZERO
    }
}

/// Executes the blocking calls to an engine without holding the client's mutex. The backend
/// processes the results later.
pub(crate) trait CallRunner: Send + Sync {
    /// Starts the worker thread, unless it is already running. The worker makes the queued calls to
    /// the store, and wakes the driver when results are ready.
    fn spawn_worker(self: Arc<Self>);
    /// Makes the next queued call to the store, using the current thread. Returns whether a call
    /// was made. If another thread is using the store, `wait` decides whether this method blocks or
    /// returns `false` at once.
    fn run_one_call(&self, wait: bool) -> bool;
    /// Returns whether a call is queued or running on a thread.
    fn is_busy(&self) -> bool {
        false
    }
    /// Queues the commands that the store has postponed. Returns whether any call is queued now.
    fn resume_calls(&self) -> bool {
        false
    }
}

/// The result of reading from the store.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReceiveResult {
    /// The time at which the last data was processed. `None` if nothing has arrived.
    pub(crate) received_at: Option<Tick>,
    /// Whether more data may be available. If `true`, the caller should read again.
    pub(crate) may_have_more: bool,
}

/// A result or event that the state machine reports to the client.
#[derive(Debug)]
pub(crate) enum BackendEvent {
    Lease(leases::LockEvent),
    Query(QueryResult),
    Connection(ConnectionEvent),
    ClockStepped(ClockStep),
}
