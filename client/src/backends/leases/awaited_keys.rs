//! Tells a store with session locks which keys the requests of the client wait for.

use std::collections::HashSet;

use tenure_core::internal::wait_ends;
use tenure_core::leases::LeaseTable;
use tenure_core::time::Tick;

use super::engine_trait::{Bytes, Engine};
use super::queue::{CallQueue, Urgency};

/// With up to this many keys, the store learns of each change at once. With more, it learns of them
/// with its next poll.
const FEW_KEYS: usize = 16;
/// How many requests for one key count for the end of its wait. If others wait longer, the store
/// starts another wait.
const MAX_REQUESTS: usize = 256;

/// The keys that the store regards as awaited.
#[derive(Default)]
pub(super) struct AwaitedKeys(HashSet<Bytes>);

impl AwaitedKeys {
    /// Reports how long a key is awaited, after an attempt was refused. Without `may_wait`, the
    /// store only remembers its holder.
    pub(super) fn handle_refusal(
        &mut self,
        key: Bytes,
        may_wait: bool,
        leases: &LeaseTable,
        calls: &CallQueue<impl Engine>,
    ) {
        let mut until = wait_ends(leases, &key).take(MAX_REQUESTS).max();
        if until.is_some() {
            self.0.insert(key.clone());
        }
        if !may_wait {
            until = until.map(|_| Tick::ZERO);
        }
        let urgency = if may_wait && until.is_some() && self.0.len() <= FEW_KEYS {
            Urgency::AtOnce
        } else {
            Urgency::WithNextCall
        };
        calls.set_awaited(key, until, urgency);
    }

    /// Forgets a key whose lock was granted. The store does so itself.
    pub(super) fn handle_grant(&mut self, key: &[u8]) {
        if !self.0.is_empty() {
            self.0.remove(key);
        }
    }

    /// Reports the keys whose last request has ended.
    pub(super) fn report_ended(
        &mut self,
        is_poll_due: bool,
        leases: &LeaseTable,
        calls: &CallQueue<impl Engine>,
    ) {
        // Without a waiter, the next poll is far off, and other checks could take locks meanwhile.
        // With `polling_only`, no poll may ever be due, so the number of keys counts too.
        let is_due = is_poll_due || self.0.len() > 2 * leases.len();
        if is_due || self.0.len() <= FEW_KEYS || !leases.has_waiters_in_backoff() {
            self.0.retain(|key| {
                let is_awaited = wait_ends(leases, key).next().is_some();
                if !is_awaited {
                    calls.set_awaited(key.clone(), None, Urgency::AtOnce);
                }
                is_awaited
            });
        }
    }
}
