//! What a client needs to repeat a wait that an error has ended.

use super::{LeaseId, LeaseTable, Options};
use crate::config::Timing;
use crate::time::Tick;

/// A waiting request that has failed.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct EndedWait {
    /// The timing of the request.
    pub timing: Timing,
    /// The options of the request.
    pub options: Options,
    /// When the wait would have timed out. `Tick::MAX` if it has no limit.
    pub end: Tick,
    /// When the request last knew that the lock is taken.
    pub taken_at: Option<Tick>,
}

impl EndedWait {
    /// Describes the request whose failure the table has just reported. Call this before the next
    /// request, which can reuse its slot. Returns `None` for a request that does not wait.
    pub fn of(table: &LeaseTable, id: LeaseId) -> Option<EndedWait> {
        let slot = table.slots.get(id.index())?;
        Some(EndedWait {
            timing: *slot.lease.timing(),
            options: *slot.options(),
            end: slot.lease.planned_wait_end()?,
            taken_at: slot.last_seen.as_ref().and_then(|it| it.taken_at),
        })
    }

    /// Like [`of`](EndedWait::of), for a single attempt that was refused. Returns `None` if the
    /// holder is a request of the same table.
    pub fn of_refused_attempt(table: &LeaseTable, id: LeaseId) -> Option<EndedWait> {
        let slot = table.slots.get(id.index())?;
        let first = table.first_in_queue(&slot.key);
        (!first.is_some_and(|first| table.is_held(first))).then(|| EndedWait {
            timing: *slot.lease.timing(),
            options: *slot.options(),
            end: Tick::ZERO,
            taken_at: None,
        })
    }
}

impl LeaseTable {
    /// Tells a request what the first one in its local queue knows. Only that one asks the store.
    pub(super) fn inherit_taken_at(&mut self, now: Tick, index: u32) {
        let taken_at = match self.first_in_queue(&self.slots[index as usize].key) {
            Some(first) if self.is_held(first) => Some(now),
            Some(first) => {
                (self.slots[first as usize].last_seen.as_ref()).and_then(|it| it.taken_at)
            }
            None => None,
        };
        if taken_at.is_some() {
            let last_seen = self.slots[index as usize].last_seen.get_or_insert_default();
            last_seen.taken_at = taken_at;
        }
    }
}
