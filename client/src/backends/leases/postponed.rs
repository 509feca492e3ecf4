//! Commands that the store asks to send again later, while the commands for other keys go on.
//!
//! Such a request is neither refused nor failed, so it outlasts its wait until it has an answer.
//! The store limits that time. This module performs no I/O and reads no clock.

use std::collections::HashMap;
use std::time::Duration;

use tenure_core::internal::extend_waits;
use tenure_core::leases::LeaseTable;
use tenure_core::store::Bytes;
use tenure_core::time::Tick;

/// A wait grows in such steps, so it ends at most this long after a refusal.
const EXTENSION: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Postponements {
    /// When to send the postponed commands again.
    pub(super) resume_at: Option<Tick>,
    /// Until when the requests for each key outlast their waits. A grant does not end this,
    /// because more requests may be queued behind the first one.
    keys: HashMap<Bytes, Tick>,
}

impl Postponements {
    /// `reply_timeout` is how long the answers may take after `resume_at`.
    pub(super) fn add(&mut self, key: &[u8], resume_at: Tick, reply_timeout: Duration) {
        self.resume_at = Some(resume_at.min(self.resume_at.unwrap_or(Tick::MAX)));
        self.keys.insert(key.into(), resume_at + reply_timeout);
    }

    pub(super) fn handle_refusal(&mut self, key: &[u8]) {
        self.keys.remove(key);
    }

    /// Call this before `leases` handles its timeouts.
    pub(super) fn extend_waits(&mut self, now: Tick, leases: &mut LeaseTable) {
        self.keys.retain(|_, until| *until > now);
        if !self.keys.is_empty() && leases.timer().at(now).is_some_and(|due| due <= now) {
            extend_waits(leases, now, now + EXTENSION, |key| {
                self.keys.contains_key(key)
            });
        }
    }
}
