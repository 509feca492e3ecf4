//! The leases and queries of a client, which all its connections share.

use alloc::format;
use alloc::vec::Vec;
use core::time::Duration;

use super::query_hooks::QueryHooks;
use super::{ConnectionEvent, NodeAddress, RedisConfig};
use crate::error::{ConnectionFault, Failure};
use crate::lease::Lease;
use crate::leases::LeaseTable;
use crate::queries::{Queries, QueryId};
use crate::store::ErrorText;
use crate::time::Tick;

#[derive(Clone, Debug)]
pub(crate) struct Tables {
    pub(super) config: RedisConfig,
    /// A server gets no attempts until it has run for this long.
    pub(super) wait_after_restart: Option<Duration>,
    /// Whether a requested `WAIT` is shortened for the sake of other locks. The runtimes have a
    /// second connection instead.
    pub(super) shortens_waits: bool,
    pub(super) leases: LeaseTable,
    pub(super) queries: Queries,
    pub(super) query_hooks: &'static QueryHooks,
}

impl Tables {
    pub(super) fn new(config: RedisConfig, seed: u64) -> Tables {
        let query_timeout = config.connect_timeout.saturating_add(config.reply_timeout);
        Tables {
            leases: LeaseTable::new(config.names.clone(), seed)
                .with_timeouts(config.connect_timeout, config.reply_timeout)
                .with_max_poll_interval(config.max_poll_interval),
            queries: Queries::new(config.names.clone(), query_timeout),
            query_hooks: &QueryHooks::UNUSED,
            wait_after_restart: None,
            shortens_waits: false,
            config,
        }
    }

    /// Returns whether a fenced write or a read has to wait before it is sent to this server.
    pub(super) fn defers(&mut self, id: QueryId, server: u32) -> bool {
        // A released lock is not renewed, so its writes must not wait for the sake of its renewals.
        let timeout = || {
            self.leases
                .reply_timeouts()
                .fold(self.config.reply_timeout, Duration::min)
        };
        self.queries.waits_for_room(id, server, timeout)
    }

    /// Whether the client needs a connection now.
    pub(super) fn needs_connection(&self) -> bool {
        let is_unused =
            self.config.connects_on_demand && self.leases.is_empty() && self.queries.is_empty();
        !(is_unused || self.leases.is_finished())
    }
}

/// A connection that has ended, or could not be opened.
#[derive(Clone, Debug)]
pub(super) struct Outage {
    pub(super) was_up: bool,
    pub(super) fault: ConnectionFault,
    pub(super) text: Vec<u8>,
}

impl Outage {
    pub(super) fn failure(&self) -> Failure {
        Failure::Connection(self.fault)
    }

    pub(super) fn error_text(&self) -> ErrorText {
        self.text.as_slice().into()
    }

    /// Returns whether later requests are likely to meet the same fault. A connection that has
    /// merely ended says nothing about the next one.
    pub(super) fn concerns_later_requests(&self) -> bool {
        !self.was_up || matches!(self.fault, ConnectionFault::BecameReplica)
    }

    pub(super) fn event(&self) -> ConnectionEvent {
        let fault = self.fault;
        if self.was_up {
            return ConnectionEvent::Down(fault);
        }
        let text = self.error_text().non_empty();
        ConnectionEvent::ConnectFailed { fault, text }
    }

    /// If `address` could not be reached, adds it to the text, and who has announced it.
    pub(super) fn name_address(&mut self, address: &NodeAddress, announcer: Option<&str>) {
        use ConnectionFault::{Closed, ConnectFailed, ConnectTimedOut, NoThread};
        let remark = match (self.fault, announcer) {
            (ConnectFailed | NoThread | ConnectTimedOut | Closed, Some(announcer))
                if !self.was_up =>
            {
                format!("{announcer} {address}, which cannot be reached")
            }
            (ConnectTimedOut, None) => format!("{address} does not answer"),
            _ => return,
        };
        if !self.text.is_empty() {
            self.text.extend(b"; ");
        }
        self.text.extend(remark.bytes());
    }

    /// Lets the requests whose keys are `affected` go on, and report this if their time runs out.
    pub(super) fn note(
        &self,
        now: Tick,
        leases: &mut LeaseTable,
        affected: impl Fn(&[u8]) -> bool,
    ) {
        leases.set_error_text_for(&affected, &self.error_text());
        leases.update_leases_of(now, affected, |lease, _| {
            lease.note_connection_failure(self.failure());
        });
    }

    /// Tells the leases whose keys are `affected`.
    pub(super) fn tell(
        &self,
        now: Tick,
        leases: &mut LeaseTable,
        affected: impl Fn(&[u8]) -> bool,
    ) {
        if self.was_up {
            leases.update_leases_of(now, &affected, Lease::handle_connection_down);
        }
        if !self.was_up || !self.fault.is_temporary() {
            leases.handle_connection_failed_for(now, affected, self.failure(), &self.error_text());
        }
    }
}
