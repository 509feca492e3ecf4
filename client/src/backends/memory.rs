//! The in-memory store, for tests and for locks within one process. No server is needed.

use std::sync::Arc;
use std::time::Duration;

use tenure_core::error::ConfigError;
use tenure_core::internal::without_rivals;
use tenure_core::leases::{LeaseId, LeaseRequest, LeaseTable};
use tenure_core::memory::MemoryStore;
use tenure_core::queries::{Queries, Query, QueryId};
use tenure_core::redis::ConnectionEvent;
use tenure_core::time::Tick;

use super::assemble::open;
use crate::api::locks::Locks;
use crate::config::Config;
use crate::os::runtime::Runtime;
use crate::state::backend::{Backend, BackendEvent};
use crate::state::create_shared_state;
use crate::state::driver::Driver;
use crate::types::capabilities::Capabilities;
use crate::types::error::Error;

/// Creates a client that stores its locks in memory and uses the clock of `runtime`. The caller
/// must run the returned driver, which handles renewals and timeouts.
///
/// The store behaves like a server that replies immediately. Names, leases, renewals, waiting and
/// `max_hold` work as on a server.
///
/// # Errors
/// Returns [`Error::Misconfigured`] if the prefix, the label or a default option is invalid.
pub fn memory_with<R: Runtime>(runtime: R, config: &Config) -> Result<(Locks, Driver), Error> {
    let names = config.or_label(runtime.default_label()).names()?;
    let shared = create_shared_state(Arc::new(runtime), config, |seed| Memory {
        // Every query gets its reply immediately, so queries need no timeout.
        queries: Queries::new(names.clone(), Duration::MAX),
        leases: without_rivals(LeaseTable::new(names, seed)),
        store: MemoryStore::default(),
        was_connection_reported: false,
    })?;
    open(config, Capabilities::LEASES, shared, None)
}

/// The state machine of an in-memory client. It executes commands on a [`MemoryStore`] instead of
/// sending them to a server.
#[derive(Debug)]
pub(crate) struct Memory {
    leases: LeaseTable,
    queries: Queries,
    store: MemoryStore,
    /// Whether the client has already reported that it is connected.
    was_connection_reported: bool,
}

impl Backend for Memory {
    fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    fn leases_mut(&mut self) -> &mut LeaseTable {
        &mut self.leases
    }

    fn acquire(&mut self, now: Tick, request: &LeaseRequest<'_>) -> Result<LeaseId, Error> {
        Capabilities::LEASES.check(request, false)?;
        let unix_us = request.requested_at_ms.saturating_mul(1_000);
        self.store.set_unix_time(now, unix_us);
        Ok(self.leases.acquire(now, request)?)
    }

    fn start_query(&mut self, now: Tick, query: &Query) -> Result<QueryId, ConfigError> {
        self.queries.start_query(now, query)
    }

    fn cancel_query(&mut self, id: QueryId) {
        self.queries.cancel_query(id, false);
    }

    fn is_connected(&self) -> bool {
        true
    }

    fn close(&mut self, now: Tick) {
        self.leases.close(now);
    }

    fn handle_timeout(&mut self, now: Tick) {
        self.leases.handle_timeout(now);
    }

    fn deadline(&self, now: Tick) -> Tick {
        self.leases.timer().at(now).unwrap_or(Tick::MAX)
    }

    fn poll_backend_event(&mut self, now: Tick) -> Option<BackendEvent> {
        if !std::mem::replace(&mut self.was_connection_reported, true) {
            let event = ConnectionEvent::Up(Default::default());
            return Some(BackendEvent::Connection(event));
        }
        loop {
            while let Some(op) = self.leases.poll_op(now) {
                if let Some(command) = self.leases.command(&op) {
                    let reply = self.store.execute(now, &command);
                    self.leases.handle_reply(now, &op, now, reply);
                }
            }
            // Discard the list of cancelled operations. This store executes each command
            // immediately, so there is no queued command to remove.
            while self.leases.poll_cancelled_op().is_some() {}
            if let Some(id) = self.queries.next_ready_query() {
                if let Some(key) = self.store.execute_query_step(now, &mut self.queries, id) {
                    self.leases.handle_key_changed(now, &key);
                }
                continue;
            }
            let query_result = self.queries.poll_result().map(BackendEvent::Query);
            return query_result.or_else(|| self.leases.poll_event().map(BackendEvent::Lease));
        }
    }

    fn shut_down(&mut self) {
        self.store.clear();
    }
}
