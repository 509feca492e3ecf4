//! What a router needs, whose nodes each have some of the keys, and fail independently.

use core::time::Duration;

use super::{LeaseId, LeaseTable, Op};
use crate::error::Failure;
use crate::lease::{Lease, State};
use crate::store::ErrorText;
use crate::time::Tick;

impl LeaseTable {
    /// Takes the next lease from the queue of operations. Its operation stays due, so the lease
    /// behaves as if its server were not ready. The lease does not enter the queue again before
    /// [`take_op`](LeaseTable::take_op) or [`is_still_due`](LeaseTable::is_still_due).
    pub(crate) fn next_lease_with_op(&mut self) -> Option<LeaseId> {
        let id = self.op_queue.pop_front()?;
        if self.lease(id).is_some_and(Lease::rotates_tokens) {
            self.parked_with_token_rotation.insert(id.to_bits());
        }
        Some(id)
    }

    /// Returns the operation of a lease that was taken from the queue of operations, if one is
    /// still due.
    pub(crate) fn take_op(&mut self, now: Tick, id: LeaseId) -> Option<Op> {
        let now = self.advance_clock(now);
        self.parked_with_token_rotation.remove(&id.to_bits());
        self.take_op_at(now, id)
    }

    /// Returns whether a lease that was taken from the queue of operations still has one. If not,
    /// the caller must forget the lease.
    pub(crate) fn is_still_due(&mut self, id: LeaseId) -> bool {
        let is_due = self.slot_mut(id).is_some_and(|slot| {
            slot.in_op_queue = slot.lease.has_op();
            slot.in_op_queue
        });
        if !is_due {
            self.parked_with_token_rotation.remove(&id.to_bits());
        }
        is_due
    }

    /// Like [`max_connect_time`](LeaseTable::max_connect_time), for the leases whose keys are
    /// `affected`.
    pub(crate) fn max_connect_time_for(
        &self,
        now: Tick,
        affected: impl Fn(&[u8]) -> bool,
    ) -> Duration {
        let held = self
            .slots
            .iter()
            .filter(|slot| slot.state.is_held() && affected(&slot.key));
        held.map(|slot| slot.lease.max_connect_time(now))
            .min()
            .unwrap_or(Duration::MAX)
    }

    /// Returns whether the key of any lease is `affected`.
    pub(crate) fn has_lease_of(&self, affected: impl Fn(&[u8]) -> bool) -> bool {
        self.slots
            .iter()
            .any(|slot| slot.state != State::Done && affected(&slot.key))
    }

    /// Calls `input` on every lease whose key is `affected`. After each call, updates the table to
    /// match the lease's new state.
    pub(crate) fn update_leases_of(
        &mut self,
        now: Tick,
        affected: impl Fn(&[u8]) -> bool,
        mut input: impl FnMut(&mut Lease, Tick),
    ) {
        let now = self.advance_clock(now);
        for index in 0..self.slots.len() {
            if self.slots[index].state != State::Done && affected(&self.slots[index].key) {
                input(&mut self.slots[index].lease, now);
                self.update_table(now, index as u32);
            }
        }
    }

    /// Like [`handle_connection_failed`](LeaseTable::handle_connection_failed), for the leases
    /// whose keys are `affected`.
    pub(crate) fn handle_connection_failed_for(
        &mut self,
        now: Tick,
        affected: impl Fn(&[u8]) -> bool,
        failure: Failure,
        text: &ErrorText,
    ) {
        self.set_error_text_for(&affected, text);
        self.update_leases_of(now, affected, |lease, now| {
            lease.handle_connection_failed(now, failure)
        });
    }

    /// Tells a request that has had no reply why its node has no connection.
    #[cold]
    pub(crate) fn note_connection_error_for(
        &mut self,
        id: LeaseId,
        failure: Failure,
        text: ErrorText,
    ) {
        let Some(slot) = self.slot_mut(id) else {
            return;
        };
        if failure.can_replace_no_reply()
            && slot.lease.last_failure() == Some(Failure::NoReply)
            && slot.lease.note_connection_failure(failure)
        {
            self.set_error_text(id, text);
        }
    }

    /// Stores the text of an error for the requests whose keys are `affected`.
    pub(crate) fn set_error_text_for(
        &mut self,
        affected: impl Fn(&[u8]) -> bool,
        text: &ErrorText,
    ) {
        for index in 0..self.slots.len() as u32 {
            let slot = &self.slots[index as usize];
            if slot.state != State::Done && !slot.lease.state().is_held() && affected(&slot.key) {
                self.set_error_text(self.id(index), text.clone());
            }
        }
    }

    /// Forgets notifications about unchanged keys. A key that moves to another node causes one.
    pub(crate) fn forget_spurious_notifications(&mut self) {
        self.spurious_notification_count = 0;
    }
}
