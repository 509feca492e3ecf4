//! After a restart that may have lost data, a waiter honours the lease that it last saw.
//!
//! The holder may not have noticed the restart, and still works. So while the key is missing, the
//! attempts of the waiter only read.

use super::{LeaseId, LeaseTable, Slot};
use crate::time::Tick;

impl LeaseTable {
    /// Returns whether a waiter has seen a lease that has not ended.
    pub(crate) fn has_seen_lease(&self, now: Tick) -> bool {
        self.slots.iter().any(|slot| {
            slot.lease.is_waiting()
                && slot
                    .last_seen
                    .as_ref()
                    .is_some_and(|it| it.taken_until > Some(now))
        })
    }

    /// Notes when the server of the `affected` keys has started.
    pub(crate) fn handle_server_start(&mut self, at: Tick, affected: impl Fn(&[u8]) -> bool) {
        for slot in self.slots.iter_mut().filter(|slot| affected(&slot.key)) {
            if let Some(seen) = slot.last_seen.as_mut().filter(|it| it.taken_at < Some(at)) {
                seen.forgotten_until = seen.taken_until;
            }
        }
    }

    /// Returns the end of the lease that the server may have forgotten, if a waiter honours one.
    /// That ends for good as soon as the key `exists`.
    pub(crate) fn forgotten_lease_end(
        &mut self,
        now: Tick,
        id: LeaseId,
        exists: bool,
    ) -> Option<Tick> {
        let seen = self.slot_mut(id)?.last_seen.as_mut()?;
        let end = seen.forgotten_until;
        if exists {
            seen.forgotten_until = None;
        }
        end.filter(|end| now < *end)
    }
}

impl Slot {
    /// Returns the end of the lease that the server may have forgotten, if this waiter honours one.
    pub(super) fn honoured_lease_end(&self, now: Tick) -> Option<Tick> {
        let end = self.last_seen.as_ref()?.forgotten_until;
        end.filter(|end| now < *end)
    }
}
