//! The state machine of a client. It is protected by the client's mutex.

use std::sync::Arc;
use std::task::{Context, Poll};

use tenure_core::error::ConfigError;
use tenure_core::leases::{self, LeaseId, LeaseRequest, LeaseTable};
use tenure_core::queries::{Query, QueryId, QueryResult};
use tenure_core::redis::ConnectionEvent;
use tenure_core::time::Tick;

use crate::clock_comparison::ClockStep;
use crate::store::EndAction;

/// The state machine of a client. It contains the client's leases and the connection to the store. There are three implementations: for
/// Redis, for the in-memory store, and for stores that implement [`Engine`](crate::engine::Engine).
pub(crate) trait Machine: Send + 'static {
    fn leases(&self) -> &LeaseTable;
    fn acquire(&mut self, now: Tick, request: &LeaseRequest<'_>) -> Result<LeaseId, ConfigError>;
    fn end(&mut self, now: Tick, id: LeaseId, end_action: EndAction);
    fn renew_now(&mut self, now: Tick, id: LeaseId);
    fn start_query(&mut self, now: Tick, query: &Query<'_>) -> Result<QueryId, ConfigError>;
    fn cancel_query(&mut self, id: QueryId);
    fn close(&mut self, now: Tick);
    fn handle_timeout(&mut self, now: Tick);
    /// Returns the time by which the driver must run again.
    fn deadline(&self, now: Tick) -> Option<Tick>;
    /// Returns whether the next command needs a new random token.
    fn needs_random_bytes(&self) -> bool;
    /// Provides the random bytes for the new token. `random_bytes` is `None` if the system could not provide any.
    fn provide_random_bytes(&mut self, random_bytes: Option<[u8; 16]>);
    /// Sends or executes commands until there is an event to return. Never blocks. Returns `None` if there is nothing more to do for now.
    fn poll_machine_event(&mut self, now: Tick) -> Option<MachineEvent>;
    /// Processes received data, and registers the current task to be woken when more data arrives.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> ReceiveResult {
        let _ = cx;
        self.receive()
    }
    /// Processes received data like `poll_receive`, but does not register a waker.
    fn receive(&mut self) -> ReceiveResult {
        ReceiveResult::default()
    }
    /// Lets the calling task read its own reply from the socket. If the reply has not arrived yet, the task is woken when data arrives.
    /// Returns `None` if only the driver may read, for example because more than one command is in flight.
    fn poll_reply(&mut self, cx: &mut Context<'_>) -> Option<ReceiveResult> {
        let _ = cx;
        None
    }
    /// Returns the number of commands that still wait for a reply, or `None` if there is no connection.
    fn in_flight_count(&self) -> Option<usize> {
        None
    }
    /// Waits until the socket accepts more data, so that sending can continue.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let _ = cx;
        Poll::Pending
    }
    /// Returns whether there is unsent data that only the driver can send.
    fn needs_driver(&self) -> bool {
        false
    }
    /// Returns how many replies the caller must read before it closes the connection. Closing earlier could lose commands. Returns `None`
    /// if closing is already safe, or if only the driver can read from this connection.
    fn replies_needed_before_close(&self) -> Option<usize> {
        None
    }
    /// Closes the connection. The driver calls this when all requests and locks have ended.
    fn shut_down(&mut self);
    /// Returns the runner that makes blocking calls to a file or a database. Returns `None` for Redis and for the in-memory store.
    fn job_runner(&self) -> Option<Arc<dyn JobRunner>> {
        None
    }
}

/// Executes jobs without holding the client's mutex. A job is a blocking call to an engine, such as a database. The state machine processes
/// the results later.
pub(crate) trait JobRunner: Send + Sync {
    /// Starts the worker thread, unless it is already running. The worker makes the queued calls to the store, and wakes the driver when
    /// results are ready.
    fn spawn_worker(self: Arc<Self>);
    /// Makes the next queued call to the store, using the current thread. Returns whether a call was made. If another thread is using the
    /// store, `wait` decides whether this method blocks or returns `false` at once.
    fn run_one_job(&self, wait: bool) -> bool;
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
pub(crate) enum MachineEvent {
    Lease(leases::LockEvent),
    Query(QueryResult),
    Connection(ConnectionEvent),
    ClockStepped(ClockStep),
}

/// Ends a request or a lock in the lease table. Used by the in-memory store, and by all stores that implement
/// [`Engine`](crate::engine::Engine).
pub(crate) fn end_lease(leases: &mut LeaseTable, now: Tick, id: LeaseId, end_action: EndAction) {
    match end_action {
        EndAction::Release => leases.release(now, id),
        EndAction::Abandon => leases.abandon(now, id),
        EndAction::Drop => leases.drop_guard(now, id),
        EndAction::Cancel => leases.cancel(now, id),
    }
}
