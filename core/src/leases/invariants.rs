//! What must hold between two calls of a lease table. Only debug builds check it.

use super::{LeaseTable, queue};
use crate::lease::State;

/// The check visits every slot, so it leaves out larger tables.
const MAX_CHECKED_SLOTS: usize = 16;

impl LeaseTable {
    #[inline]
    pub(super) fn debug_check(&self) {
        if !cfg!(debug_assertions) || self.slots.len() > MAX_CHECKED_SLOTS {
            return;
        }
        let mut held_count = 0;
        for (index, slot) in (0..).zip(&self.slots) {
            let is_done = slot.state == State::Done;
            let is_in_backoff = slot.state == State::Backoff;
            if slot.state.is_held() {
                held_count += 1;
            }
            // Taking an operation changes the state of a lease, but not whether it is held or has
            // ended.
            debug_assert_eq!(slot.state.is_held(), slot.lease.state().is_held());
            // A free slot keeps the lease of a request that was refused for its name.
            debug_assert!(is_done || slot.lease.state() != State::Done);
            debug_assert_eq!(is_done, self.free_slots.contains(&index));
            debug_assert_eq!(is_in_backoff, self.waiters_in_backoff.contains(&index));
            debug_assert!(
                !is_done || slot.place.is_none(),
                "an ended request is in no queue"
            );
            if slot.place.is_some() {
                let first = self.first_in_queue(&slot.key);
                let mut queue = first
                    .into_iter()
                    .flat_map(|it| queue::requests(&self.slots, it));
                debug_assert!(
                    queue.any(|queued| core::ptr::eq(queued, slot)),
                    "a request is in the queue of its key"
                );
            }
            debug_assert!(
                slot.state != State::Queued || slot.place.is_some(),
                "something can wake a queued request"
            );
        }
        debug_assert_eq!(held_count, self.held_count);
    }
}

#[cfg(test)]
mod tests {
    use core::time::Duration;

    use crate::config::{LeaseConfig, Wait};
    use crate::leases::{LeaseRequest, LeaseTable, Options};
    use crate::names::Names;
    use crate::time::Tick;

    #[test]
    fn invalid_name_breaks_no_invariant() {
        let mut leases = LeaseTable::new(Names::new("", "").unwrap(), 1);
        let request = LeaseRequest {
            name: b"",
            timing: LeaseConfig::new(Duration::from_secs(30)).build().unwrap(),
            wait: Wait::Now,
            options: Options::default(),
            secret: [0; 16],
            requested_at_ms: 0,
        };
        assert!(leases.acquire(Tick::ZERO, &request).is_err());
        leases.debug_check();
        assert!(leases.is_empty());
    }
}
