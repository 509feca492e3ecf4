//! Decides when a fenced write or a read may be sent.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::data_window::DataWindow;
use super::{DataArgs, Queries, QueryId, QueryStep};
use crate::leases::LeaseId;
use crate::time::Tick;

#[derive(Clone, Default)]
pub(super) struct DataSteps {
    /// By the number of the server. A server that fails must not hold up the others.
    windows: BTreeMap<u32, DataWindow>,
    /// The keys with writes that have not ended.
    keys: BTreeMap<Vec<u8>, Key>,
    /// The locks of the writes that have ended, until the table of leases is told.
    ended_writes: Vec<LeaseId>,
}

#[derive(Clone, Default)]
struct Key {
    writes: BTreeSet<QueryId>,
    /// The reads that wait for earlier writes.
    reads: BTreeSet<QueryId>,
}

impl Queries {
    pub(crate) fn start_data_step(&mut self, now: Tick, args: DataArgs) -> QueryId {
        let written_key = args.writer.map(|_| args.key().to_vec());
        let id = self.start_step(now, QueryStep::Data(args), None);
        let data = self.data.get_or_insert_default();
        if let Some(key) = written_key {
            data.keys.entry(key).or_default().writes.insert(id);
        }
        id
    }

    /// Returns whether this is a read that waits for earlier writes of its key. It is ready again
    /// after them.
    ///
    /// One connection keeps the order anyway, but a router repeats and pauses steps.
    pub(crate) fn waits_for_writes(&mut self, id: QueryId) -> bool {
        let Some((data, args)) = self.data_step(id).filter(|it| it.1.writer.is_none()) else {
            return false;
        };
        let key = data.keys.get_mut(args.key());
        let key = key.filter(|key| key.writes.first().is_some_and(|write| *write < id));
        key.map(|key| key.reads.insert(id)).is_some()
    }

    /// Returns whether this step waits for room on the connection to a server. It is ready again
    /// when it has got that. `timeout` is the shortest reply timeout.
    pub(crate) fn waits_for_room(
        &mut self,
        id: QueryId,
        server: u32,
        timeout: impl FnOnce() -> Duration,
    ) -> bool {
        let Some((data, args)) = self.data_step(id).filter(|it| it.1.room.is_none()) else {
            return false;
        };
        if !data.windows.contains_key(&server) {
            data.windows.retain(|_, window| !window.is_idle());
        }
        let window = data.windows.entry(server).or_default();
        args.room = (window.enter(id, args.write_len(), timeout)).map(|room| (server, room));
        args.room.is_none()
    }

    /// Returns the lock of a write that has ended.
    pub(crate) fn poll_ended_write(&mut self) -> Option<LeaseId> {
        self.data.as_mut()?.ended_writes.pop()
    }

    /// Lets the steps go on that have waited for this one.
    pub(super) fn end_data_step(&mut self, id: QueryId, args: &DataArgs) {
        let Some(mut data) = self.data.take() else {
            return debug_assert!(false, "the start of the step has created it");
        };
        data.ended_writes.extend(args.writer);
        if let Some(key) = data.keys.get_mut(args.key()) {
            key.writes.remove(&id);
            let next_write = key.writes.first().copied();
            let free = ..next_write.unwrap_or(QueryId(u64::MAX));
            (key.reads.extract_if(free, |_| true)).for_each(|read| self.schedule(read));
            if next_write.is_none() {
                data.keys.remove(args.key());
            }
        }

        if let Some((server, room)) = args.room
            && let Some(window) = data.windows.get_mut(&server)
        {
            window.leave(room, args.reply);
            while let Some((next, room)) = window.next() {
                match self.pending.get_mut(&next).map(|it| &mut it.step) {
                    Some(QueryStep::Data(args)) => args.room = Some((server, room)),
                    _ => window.leave(room, None),
                }
                self.schedule(next);
            }
        }
        self.data = Some(data);
    }

    fn data_step(&mut self, id: QueryId) -> Option<(&mut DataSteps, &mut DataArgs)> {
        let data = self.data.as_mut()?;
        match &mut self.pending.get_mut(&id)?.step {
            QueryStep::Data(args) => Some((data, args)),
            _ => None,
        }
    }
}
