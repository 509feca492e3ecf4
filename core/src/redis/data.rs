//! Starts fenced writes and their reads.

use super::RedisClient;
use super::queries::HOOKS;
use crate::fenced_write::{MAX_WRITE_SIZE, WriteError};
use crate::leases::LeaseId;
use crate::queries::{DataArgs, QueryId};
use crate::time::Tick;

impl RedisClient {
    /// See [`Driver::fenced_write`](crate::Driver::fenced_write).
    ///
    /// # Errors
    /// The same as there.
    pub fn fenced_write(
        &mut self,
        now: Tick,
        lock: LeaseId,
        key: &[u8],
        value: &[u8],
    ) -> Result<QueryId, WriteError> {
        if key.len() + value.len() > MAX_WRITE_SIZE {
            return Err(WriteError::TooLarge);
        }
        let leases = &self.tables.leases;
        if let Some(router) = self
            .active_router()
            .filter(|_| leases.lease(lock).is_some())
            && (router.hooks.separates)(router, leases.key(lock), key)
        {
            return Err(WriteError::OtherSlot);
        }
        let replicas = leases.replicas(lock);
        let write = self.tables.leases.begin_write(lock, key, value)?;
        if replicas.is_some() {
            // Only a confirmer sends the `WAIT` of a query.
            self.node.ensure_confirmer();
        }
        let args = DataArgs::write(lock, write, self.tables.queries.last_id, replicas);
        Ok(self.start_data_step(now, args))
    }

    /// See [`Driver::fenced_read`](crate::Driver::fenced_read).
    pub fn fenced_read(&mut self, now: Tick, key: &[u8]) -> QueryId {
        self.start_data_step(now, DataArgs::read(key))
    }

    fn start_data_step(&mut self, now: Tick, args: DataArgs) -> QueryId {
        self.tables.query_hooks = &HOOKS;
        let id = self.tables.queries.start_data_step(now, args);
        if self.tables.leases.is_closed() {
            self.close_queries();
        }
        id
    }

    /// Lets the releases go out whose writes have ended.
    pub(super) fn end_writes(&mut self, now: Tick) {
        while let Some(writer) = self.tables.queries.poll_ended_write() {
            self.tables.leases.end_write(now, writer);
        }
    }
}
