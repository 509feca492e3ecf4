//! Notifications: the store tells the client that a key has probably changed.

use core::time::Duration;

use super::{LeaseId, LeaseTable};
use crate::lease::{Lease, Outcome};
use crate::time::Tick;

/// After this many consecutive notifications about unchanged keys, the client assumes that the
/// server has no room to track more keys.
const MAX_SPURIOUS_NOTIFICATIONS: u32 = 100;
/// Two notifications count as consecutive if the time between them is shorter than this.
const MAX_NOTIFICATION_GAP: Duration = Duration::from_secs(1);
/// Two estimates of a key's expiry time count as equal if they differ by less than this.
const EXPIRY_TIME_TOLERANCE: Duration = Duration::from_millis(5);

/// The ID of a waiter to wake, and the method to call on its `Lease`, such as
/// `handle_possible_release`.
type WaiterToWake = (LeaseId, fn(&mut Lease, Tick));

impl LeaseTable {
    /// Returns whether the store has sent a notification about the key of this lease since the last
    /// call of [`mark_notification_handled`](LeaseTable::mark_notification_handled).
    pub(crate) fn has_pending_notification(&self, id: LeaseId) -> bool {
        self.lease(id).is_some_and(Lease::has_pending_notification)
    }

    /// Marks the notifications about a key as handled. Call this after the client has read the key.
    /// `outcome` is the result of that read, or `None` if the result is not known yet.
    pub(crate) fn mark_notification_handled(
        &mut self,
        now: Tick,
        id: LeaseId,
        outcome: Option<Outcome>,
    ) {
        let slot = self.slot_mut(id);
        let was_notified = slot.is_some_and(|slot| slot.lease.take_notification());
        if let (true, Some(outcome)) = (was_notified, outcome) {
            self.count_spurious_notification(now, id, outcome);
        }
    }

    /// Updates the count of spurious notifications. A notification is spurious if `outcome` shows
    /// that the key has not changed.
    ///
    /// Many spurious notifications suggest that the server has no room to track more keys. To make
    /// room, it stops tracking one key and notifies the client. The client reads that key again, so
    /// the server has to stop tracking another key, and so on.
    #[cold]
    fn count_spurious_notification(&mut self, now: Tick, id: LeaseId, outcome: Outcome) {
        // For a waiter, the key is unchanged if it has the same token and its lease was not
        // extended. A failure says nothing about the key.
        let is_spurious = match outcome {
            Outcome::StillHeld => true,
            Outcome::Refused {
                own_attempt: None,
                remaining: Some(remaining),
                ..
            } => self.last_seen(id).is_some_and(|last_seen| {
                let lease_end = now + remaining;
                let previous_end = last_seen.lease_end.replace(lease_end);
                let tolerance = EXPIRY_TIME_TOLERANCE.min(remaining / 8);
                last_seen.is_token_unchanged
                    && previous_end.is_some_and(|previous_end| lease_end < previous_end + tolerance)
            }),
            Outcome::Failed { .. } | Outcome::Unanswered { .. } => return,
            _ => false,
        };

        let is_consecutive = now < self.last_notification_at + MAX_NOTIFICATION_GAP;
        self.spurious_notification_count = if !is_spurious {
            0
        } else if is_consecutive {
            self.spurious_notification_count.saturating_add(1)
        } else {
            1
        };
        self.last_notification_at = now;
    }

    /// Called when an operation of request `id` ends with `outcome`. If a waiter in this process
    /// must be woken, returns the waiter and the method that wakes it. The store does not notify a
    /// process of its own changes, so the lease table has to wake the waiter.
    pub(super) fn waiter_to_wake_after(
        &self,
        id: LeaseId,
        outcome: Outcome,
    ) -> Option<WaiterToWake> {
        let slot = self.slot(id)?;
        let is_shared = slot.is_shared();
        let wake = match outcome {
            Outcome::Released { .. } => Lease::handle_possible_release,
            Outcome::Refused { .. } if slot.lease.is_fair() => Lease::handle_possible_release,
            // This process may have written the key, so the server may have stopped notifying it of
            // changes. Wake the waiter, so that its next attempt subscribes to the key again.
            Outcome::Failed { maybe_executed, .. } if maybe_executed && is_shared => {
                Lease::handle_possible_release
            }
            // The command may have read an expired key. In that case, the server deletes the key
            // without notifying this process.
            Outcome::Refused { .. } | Outcome::Gone | Outcome::Failed { .. } => {
                Lease::handle_possible_key_expiry
            }
            Outcome::Granted { .. } | Outcome::StillHeld | Outcome::Unanswered { .. } => {
                return None;
            }
        };
        Some((self.id(self.next_waiter(slot)?), wake))
    }

    /// Handles a notification that `key` has changed. If this client is waiting for the lock, it
    /// tries to acquire it. If it holds the lock, it reads the key.
    ///
    /// An unnecessary call costs only one command. If you miss a call, waiters notice that the lock
    /// is free only when they next poll.
    pub fn handle_key_changed(&mut self, now: Tick, key: &[u8]) {
        let now = self.advance_clock(now);
        if let Some(first_in_queue) = self.first_in_queue(key) {
            self.handle_key_changed_for_lease(now, self.id(first_in_queue));
        }
    }

    /// Handles a notification that all keys were deleted, in this database or in another one on the
    /// same server.
    pub fn handle_database_flush(&mut self, now: Tick) {
        self.update_all_leases(now, Lease::handle_database_flush);
    }

    /// Tells the waiters that their keys may have expired (see
    /// [`Lease::handle_possible_key_expiry`]). Call this after a command such as `SCAN`, which can
    /// delete expired keys without sending notifications.
    pub fn handle_possible_key_expiry(&mut self, now: Tick) {
        for index in self.waiters_in_backoff.clone() {
            self.update_lease(now, self.id(index), Lease::handle_possible_key_expiry);
        }
    }

    /// Makes the waiters that expect a notification try again. Call this when notifications turn
    /// out to be unreliable, because these waiters may have missed one already.
    #[cold]
    pub(crate) fn handle_notifications_off(&mut self, now: Tick) {
        for index in self.waiters_in_backoff.clone() {
            self.update_lease(now, self.id(index), Lease::handle_notifications_off);
        }
    }

    /// Handles a notification about the key of this lease, like
    /// [`handle_key_changed`](LeaseTable::handle_key_changed).
    pub fn handle_key_changed_for_lease(&mut self, now: Tick, id: LeaseId) {
        self.update_lease(now, id, Lease::handle_key_changed);
    }

    /// Returns whether a notification was missed since the last call: a waiter found its lock free,
    /// but had not been notified.
    pub fn take_missed_notification(&mut self) -> bool {
        core::mem::take(&mut self.missed_notification)
    }

    /// Returns `true` if the store has sent many notifications in a row about unchanged keys. This
    /// suggests that the store has no room to track more keys. When this method returns `true`, it
    /// resets its count of these notifications.
    pub(crate) fn take_tracking_overflow(&mut self) -> bool {
        let are_too_many = self.spurious_notification_count >= MAX_SPURIOUS_NOTIFICATIONS;
        if are_too_many {
            self.spurious_notification_count = 0;
        }
        are_too_many
    }
}
