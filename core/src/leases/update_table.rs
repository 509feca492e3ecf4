//! Updates the lease table after the state of a lock request has changed. The table tracks each
//! request's events, next operation, place in the queue and deadline.

use alloc::boxed::Box;
use core::mem::replace;

use super::{ErrorReport, EventKind, Holder, LastSeen, LeaseId, LeaseTable, LockEvent};
use crate::error::Failure;
use crate::lease::{Cause, LeaseEvent, State};
use crate::time::Tick;

impl LeaseTable {
    pub(super) fn is_held(&self, index: u32) -> bool {
        self.slots[index as usize].lease.is_held_at(self.now)
    }

    /// Refuses a single-attempt request without asking the store, because this process already
    /// holds the lock. `holder` is the index of the request that holds the lock.
    pub(super) fn refuse_locally(&mut self, now: Tick, id: LeaseId, holder: u32) {
        let kind = EventKind::HeldByOther(self.local_holder(now, holder));
        self.events.push_back(LockEvent { id, kind });
        self.slots[id.index()].lease.drop_guard(now);
    }

    pub(super) fn local_holder(&self, now: Tick, index: u32) -> Holder {
        let lease = &self.slots[index as usize].lease;
        let margin = lease.timing().lease() - lease.timing().validity();
        let lease_end = lease.valid_until().map(|end| end + margin);
        let remaining = lease_end.map(|end| end.saturating_since(now));
        Holder::labelled(self.names.label(), remaining)
    }

    /// Updates the table after a lease has changed. Call this after every method that can change a
    /// lease.
    pub(super) fn update_table(&mut self, now: Tick, index: u32) {
        let mut slot = &mut self.slots[index as usize];
        let generation = slot.generation;
        let id = LeaseId { index, generation };
        let lease = &mut *slot.lease;

        // A renewal is the most frequent change. Its event needs no further data, and the local
        // queue stays the same.
        if let Some(valid_until) = lease.take_renewed_event() {
            let kind = EventKind::Renewed { valid_until };
            self.events.push_back(LockEvent { id, kind });
        }

        // The local queue needs no update while a lock stays held, or for an attempt that no other
        // request is ahead of. `slot.state` is still the state before the change.
        let stays_held = slot.state.is_held() && lease.state().is_held();
        let is_first = || slot.place.is_none_or(|place| place.is_first);
        let mut other_changed_lease = None;
        if lease.has_events() || !(stays_held || lease.state() == State::Ready && is_first()) {
            other_changed_lease = self.forward_events_and_update_queue(now, id);
            slot = &mut self.slots[index as usize];
        }

        // Pass on what the driver needs: the deadline, the next operation, and an operation that
        // must not be sent any more (rule S4).
        let lease = &mut *slot.lease;
        let state = lease.state();
        self.deadlines.set(index, lease.deadline());
        self.missed_notification |= lease.take_missed_notification();
        if lease.has_op() && !slot.in_op_queue {
            slot.in_op_queue = true;
            self.op_queue.push_back(id);
        }
        if let Some(op) = lease.poll_cancelled_op() {
            self.cancelled_ops.push(slot.op(id, op, now));
        }

        // The rest updates the lists, the counters and other requests for the same lock. None of
        // them changes while a lock stays held.
        let old_state = replace(&mut slot.state, state);
        if stays_held {
            debug_assert!(state.is_held() && other_changed_lease.is_none());
            return;
        }

        // The lease enters or leaves the backoff.
        if (state == State::Backoff) != (old_state == State::Backoff) {
            match self.waiters_in_backoff.binary_search(&index) {
                Ok(position) => _ = self.waiters_in_backoff.remove(position),
                Err(position) => self.waiters_in_backoff.insert(position, index),
            }
        }

        if state == State::Done && old_state != State::Done {
            // Invalidate the old `LeaseId`, because another request can now reuse this slot.
            slot.generation = slot.generation.wrapping_add(1);
            if slot.lease.rotates_tokens() {
                self.leases_with_token_rotation -= 1;
            }
            // `EndedWait` reads these after the end of a wait, before the next request is made.
            if slot.lease.planned_wait_end().is_none() {
                slot.last_seen = None;
                slot.extras = None;
            }
            self.free_slots.push(index);
        }

        if state.is_held() != old_state.is_held() {
            if state.is_held() {
                self.held_count += 1;
            } else {
                self.held_count -= 1;
            }
            // After a grant or a release of a share, more of this client's waiters may get one.
            if self.slots[index as usize].is_shared() {
                self.start_companions(now, index);
            }
        }

        // A change of the queue can start or pause another request.
        if let Some(other) = other_changed_lease {
            self.update_other_lease(now, other);
        }
    }

    /// Calls `update_table` for a second lease that a change has affected.
    #[inline(never)] // With inlining, the compiler turns the recursion into a loop, which slows down renewals.
    fn update_other_lease(&mut self, now: Tick, index: u32) {
        self.update_table(now, index);
    }

    /// Returns the index of another lease that has changed because of the update to the local
    /// queue.
    #[inline(never)] // Inlining would slow down renewals.
    fn forward_events_and_update_queue(&mut self, now: Tick, id: LeaseId) -> Option<u32> {
        while let Some(event) = self.slots[id.index()].lease.poll_event() {
            let kind = self.event_kind(now, id.index, event);
            self.events.push_back(LockEvent { id, kind });
        }
        self.refuse_excess(now, id.index);
        self.update_queue(now, id.index)
    }

    #[inline(never)] // With inlining, the compiler would compute the fields of all match arms for every event.
    fn event_kind(&mut self, now: Tick, index: u32, event: LeaseEvent) -> EventKind {
        // A `Lease` allocates nothing, so the table keeps the labels and texts for its events.
        let last_seen = self.slots[index as usize].last_seen.as_deref();
        let holder = || last_seen.map_or(Holder::UNKNOWN, |last_seen| last_seen.holder.clone());
        let error_report = |failure| ErrorReport {
            failure,
            text: match failure {
                Failure::Server(_)
                | Failure::Connection(_)
                | Failure::Replicas(_)
                | Failure::TooManyUnanswered => {
                    last_seen.and_then(|last_seen| last_seen.error_text.clone())
                }
                _ => None,
            },
        };

        match event {
            LeaseEvent::Acquired { valid_until } => {
                // Forget the previous holder. Only a request that has waited has a turn.
                let slot = &mut self.slots[index as usize];
                if let Some(last_seen) = &mut slot.last_seen {
                    // The validity began when the command was sent (rule S1), so its end gives the
                    // round trip.
                    let trip = (now + slot.lease.timing().validity()).saturating_since(valid_until);
                    let has_met_rival = slot.lease.attempt() > 1;
                    let turn = last_seen.turn.after_grant(now, trip, has_met_rival);
                    **last_seen = LastSeen {
                        turn,
                        has_waited: has_met_rival || last_seen.taken_at.is_some(),
                        ..LastSeen::default()
                    };
                }
                EventKind::Acquired {
                    valid_until,
                    fence: slot.extras.as_ref().and_then(|extras| extras.fence),
                }
            }
            LeaseEvent::HeldByOther { remaining } => EventKind::HeldByOther(Holder {
                remaining,
                ..holder()
            }),
            LeaseEvent::TimedOut => EventKind::TimedOut(self.last_known_holder(now, index)),
            LeaseEvent::Failed(failure) => {
                let report = match (failure, &self.connection_error) {
                    (Failure::NoReply, Some(known)) => known.clone(),
                    _ => error_report(failure),
                };
                self.inherit_taken_at(now, index);
                EventKind::Failed(report)
            }
            LeaseEvent::Renewed { valid_until } => EventKind::Renewed { valid_until },
            LeaseEvent::RenewalFailed(failure) => EventKind::RenewalFailed(error_report(failure)),
            LeaseEvent::Lost(mut lost) => {
                // The lease sees only that its token is gone. The marker in the store shows whether
                // it was removed by force, and by whom (rule S8).
                let forced_by = last_seen.and_then(|last_seen| last_seen.force_released_by.clone());
                if matches!(lost.cause, Cause::Gone | Cause::Replaced) && forced_by.is_some() {
                    lost.cause = Cause::Forced;
                }
                let by = match lost.cause {
                    Cause::Replaced => holder().label,
                    Cause::Forced => forced_by,
                    _ => None,
                };
                EventKind::Lost { lost, by }
            }
            LeaseEvent::NoLongerHeld => EventKind::NoLongerHeld,
            LeaseEvent::Released { confirmed } => EventKind::Released { confirmed },
            LeaseEvent::Abandoned => EventKind::Abandoned,
        }
    }

    /// Returns the last known holder, for the `TimedOut` event.
    fn last_known_holder(&self, now: Tick, index: u32) -> Holder {
        let key = &self.slots[index as usize].key;
        let first_in_queue = self.first_in_queue(key).unwrap_or(index);
        if first_in_queue != index && self.is_held(first_in_queue) {
            return self.local_holder(now, first_in_queue);
        }
        let last_seen = self.slots[index as usize].last_seen.as_deref();
        let mut holder = last_seen.map_or(Holder::UNKNOWN, |last_seen| last_seen.holder.clone());
        if let Some(end) = self.slots[first_in_queue as usize].honoured_lease_end(now) {
            holder.seen_before_restart = true;
            holder.remaining = Some(end.saturating_since(now));
        }
        holder
    }

    /// Copies the last known holder and the last error from one request to another. Both requests
    /// are for the same lock.
    pub(super) fn copy_last_holder_and_error(&mut self, now: Tick, from: u32, to: u32) {
        let source = &self.slots[from as usize];
        let is_local_holder = source.state.is_held() && !source.lease.was_lost_by_failure();

        let mut failure = None;
        let mut last_seen = Box::<LastSeen>::default();
        if is_local_holder {
            last_seen.holder = Holder::labelled(self.names.label(), None);
            last_seen.taken_at = Some(now);
            last_seen.turn = source.last_seen.as_ref().map_or_default(|it| it.turn);
        } else {
            *last_seen = source.last_seen.as_deref().cloned().unwrap_or_default();
            // Copy the error only if it is a temporary server or connection error. Other errors may
            // be caused by the options of request `from`, and request `to` may have different
            // options.
            failure = source.lease.last_failure().map(|failure| match failure {
                Failure::Server(_) | Failure::Connection(_) if failure.is_temporary() => failure,
                _ => Failure::NoReply,
            });
        }

        let slot = &mut self.slots[to as usize];
        let released_at = is_local_holder.then_some(now);
        slot.lease.inherit_last_known_status(failure, released_at);

        // If there is no error text to copy, keep the existing text of request `to`. That request
        // may have received only part of a reply, and may still need the text to report the
        // failure.
        let own_text = slot.last_seen.take().and_then(|own| own.error_text);
        last_seen.error_text = last_seen.error_text.or(own_text);
        slot.last_seen = Some(last_seen);
    }

    /// Updates the local queue after the state of a lease has changed. If this affects another
    /// lease, returns that lease's index.
    fn update_queue(&mut self, now: Tick, index: u32) -> Option<u32> {
        let slot = &mut self.slots[index as usize];
        let is_first = slot.place.map(|place| place.is_first);
        let was_held = slot.state.is_held();
        match slot.lease.state() {
            // A request leaves this client's queue once it holds a shared lock. The next request
            // can then try to acquire the lock.
            state if state.is_held() && slot.is_shared() => self.advance_local_queue(now, index),
            // Only a new holder (`!was_held`) moves to the front of the queue. `is_held()` alone is
            // not enough: it is also true for a former holder that has not yet noticed the loss of
            // its lock.
            state if state.is_held() && is_first != Some(true) && !was_held => {
                // This lease got the lock although it was not first in the queue. Move it to the
                // front, where the holder belongs.
                let former_first = self.queues.move_to_front(&mut self.slots, index)?;
                let lease = &mut self.slots[former_first as usize].lease;
                lease.pause_attempts(now);
                // `former_first` may still believe that it holds the lock, although another request
                // has just acquired it. Make `former_first` renew now, so that it notices the loss.
                lease.renew_now(now);
                self.refuse_excess(now, index);
                Some(former_first)
            }
            State::Ready | State::Backoff
                if is_first == Some(false) && !slot.goes_on_as_companion() =>
            {
                slot.lease.pause_attempts(now);
                None
            }
            State::Releasing | State::Lost | State::CleaningUp | State::Done => {
                let promoted = self.advance_local_queue(now, index);
                if was_held && promoted.is_none() {
                    self.note_last_holder(now, index);
                }
                promoted
            }
            _ => None,
        }
    }

    /// Removes a lease from the local queue. If the lease was at the front, starts the next request
    /// and returns that request's index.
    fn advance_local_queue(&mut self, now: Tick, index: u32) -> Option<u32> {
        let promoted = self.queues.remove_from_queue(&mut self.slots, index)?;
        // The next request in the queue may time out before the store replies. Copy the last known
        // holder of the lock to that request, so that its `TimedOut` event can still name a holder.
        self.copy_last_holder_and_error(now, index, promoted);
        let follows_holder = self.slots[index as usize].state.is_held();
        self.start_first(now, promoted, follows_holder);
        Some(promoted)
    }
}
