//! The methods that acquire, renew and release locks, and that close the table.

use alloc::vec::Vec;

use super::cell::LeaseCell;
use super::index::NO_LEASE;
use super::queue::QueuePosition;
use super::{LeaseExtras, LeaseId, LeaseRequest, LeaseTable, Options, Slot, make_room};
use crate::config::{DEFAULT_WAITER_LEASE, MAX_LEASE, MIN_WAITER_LEASE};
use crate::error::{ConfigError, Failure};
use crate::fence::MAX_FENCE;
use crate::lease::{Lease, State};
use crate::time::Tick;

impl LeaseTable {
    /// Requests a lock. If the table is [closed](LeaseTable::close), the request ends at once with a `Failed` event.
    ///
    /// # Errors
    /// [`ConfigError::Name`], [`ConfigError::FenceAbove`], [`ConfigError::WaiterLease`], [`ConfigError::MaxWaiters`],
    /// [`ConfigError::Replicas`], [`ConfigError::ZeroLimit`] or [`ConfigError::SharedMinHold`] if one of the options is not valid. In this
    /// case, no command is sent.
    pub fn acquire(
        &mut self,
        now: Tick,
        request: &LeaseRequest<'_>,
    ) -> Result<LeaseId, ConfigError> {
        let now = self.advance_clock(now);
        if let Some(fence_above @ MAX_FENCE..) = request.options.fence_above {
            return Err(ConfigError::FenceAbove(fence_above));
        }
        if let Some(waiter_lease) = request.options.fair_waiter_lease {
            if !(MIN_WAITER_LEASE..=MAX_LEASE).contains(&waiter_lease) {
                return Err(ConfigError::WaiterLease(waiter_lease));
            }
        }
        if request.options.max_waiters == Some(0) {
            return Err(ConfigError::MaxWaiters);
        }
        let sharing = request.options.sharing;
        if sharing.max_holders() == 0 {
            return Err(ConfigError::ZeroLimit);
        }
        if sharing.is_shared() && !request.timing.min_hold().is_zero() {
            return Err(ConfigError::SharedMinHold);
        }
        let default_waiter_lease = sharing.is_shared().then_some(DEFAULT_WAITER_LEASE);
        let waiter_lease = request.options.fair_waiter_lease.or(default_waiter_lease);
        if let Some(replicas) = request.options.replicas {
            replicas.check(request.timing.lease())?;
        }
        let seed = self.rng.next_u64();
        let lease = Lease::new(
            now,
            request.timing,
            request.wait,
            self.single_attempt_timeout,
            seed,
        )
        .with_reply_timeout(self.reply_timeout)
        .with_max_poll_interval(self.max_poll_interval)
        .with_fairness(waiter_lease)
        .with_replicas(request.options.replicas.is_some())
        .with_token_rotation(request.options.rotate_token);
        let index = self.allocate_slot(lease, request)?;
        let id = self.id(index);
        if self.closed {
            self.slots[index as usize].lease.close(now);
            self.update_table(now, index);
            return Ok(id);
        }
        let is_single_attempt = request.wait.is_single_attempt();
        let first_in_queue = self
            .queues
            .first_in_queue(&self.slots, &self.slots[index as usize].key);
        match first_in_queue {
            Some(first_in_queue) if is_single_attempt && self.is_held(first_in_queue) => {
                self.refuse_locally(now, id, first_in_queue);
                return Ok(id);
            }
            Some(first_in_queue)
                if !is_single_attempt
                    && self.is_queue_full(first_in_queue, request.options.max_waiters) =>
            {
                let failure = Failure::QueueFull;
                self.slots[index as usize]
                    .lease
                    .handle_connection_failed(now, failure);
            }
            Some(first_in_queue) if !is_single_attempt => {
                self.queues
                    .add_to_queue(&mut self.slots, first_in_queue, index)
            }
            None if !is_single_attempt => {
                self.queues.create_queue(&mut self.slots, index);
                self.slots[index as usize].lease.start_attempts(now);
            }
            _ => self.slots[index as usize].lease.start_attempts(now),
        }
        self.update_table(now, index);
        Ok(id)
    }

    /// Renews the lease as soon as possible.
    pub fn renew_now(&mut self, now: Tick, id: LeaseId) {
        self.update_lease(now, id, Lease::renew_now);
    }

    /// Releases the lock. An event reports the result.
    pub fn release(&mut self, now: Tick, id: LeaseId) {
        self.update_lease(now, id, Lease::release);
    }

    /// Stops renewing the lease. The lock stays taken until the lease expires.
    pub fn abandon(&mut self, now: Tick, id: LeaseId) {
        // A renewal may still be in flight. When it writes the key, the server stops notifying this process about changes to the key.
        // If the lock is shared, the first waiter in this process must then subscribe to the key again. Normally, the renewal's reply wakes
        // that waiter. But `LeaseTable` ignores replies for an abandoned lease, so tell the waiter now.
        let shared_slot = self.slot(id).filter(|slot| slot.sharing().is_shared());
        let waiter =
            shared_slot.and_then(|slot| self.queues.first_in_queue(&self.slots, &slot.key));
        self.update_lease(now, id, Lease::abandon);
        if let Some(waiter) = waiter {
            self.update_lease(now, self.id(waiter), Lease::handle_unsubscribed);
        }
    }

    /// Ends the request `id`, releases its lock, and discards its pending events. Call this when the application has dropped the future or
    /// the guard.
    pub fn drop_guard(&mut self, now: Tick, id: LeaseId) {
        self.update_lease(now, id, Lease::drop_guard);
        self.events.retain(|event| event.id != id);
    }

    /// [Cancels](Lease::cancel) a request whose caller never got the lock. The store may already have granted the lock. In that case, the
    /// client releases the lock and ignores the minimum hold time.
    pub fn cancel(&mut self, now: Tick, id: LeaseId) {
        self.update_lease(now, id, Lease::cancel);
        self.events.retain(|event| event.id != id);
    }

    /// Closes the table. All requests fail, and all held locks are reported as lost. Their tokens still have to be removed from the server,
    /// so keep the driver running until [`is_empty`](LeaseTable::is_empty) returns `true`.
    pub fn close(&mut self, now: Tick) {
        self.closed = true;
        self.update_all_leases(now, Lease::close);
    }

    /// Returns whether at least `max_waiters` requests of this process wait in the queue.
    fn is_queue_full(&self, first_in_queue: u32, max_waiters: Option<u32>) -> bool {
        let Some(max_waiters) = max_waiters else {
            return false;
        };
        let next = |index: &u32| {
            Some(self.slots[*index as usize].place.next).filter(|next| *next != NO_LEASE)
        };
        let queue = core::iter::successors(Some(first_in_queue), next);
        let is_waiting = |index: &u32| self.slots[*index as usize].lease.is_waiting();
        queue
            .filter(is_waiting)
            .nth(max_waiters as usize - 1)
            .is_some()
    }

    fn allocate_slot(
        &mut self,
        lease: Lease,
        request: &LeaseRequest<'_>,
    ) -> Result<u32, ConfigError> {
        let index = match self.free_slots.last() {
            Some(index) => *index,
            None => {
                make_room(&mut self.slots);
                self.slots.push(Slot {
                    lease: LeaseCell::new(lease.clone()),
                    key: Vec::new(),
                    secret: [0; 16],
                    requested_at_ms: 0,
                    place: QueuePosition::default(),
                    generation: 1,
                    state: State::Done,
                    in_op_queue: false,
                    last_seen: None,
                    extras: None,
                });
                let index = (self.slots.len() - 1) as u32;
                self.free_slots.push(index);
                index
            }
        };
        let slot = &mut self.slots[index as usize];
        self.names.write_key(request.name, &mut slot.key)?;
        self.free_slots.pop();
        *slot.lease = lease;
        slot.secret = request.secret;
        slot.requested_at_ms = request.requested_at_ms;
        slot.state = State::Queued;
        slot.in_op_queue = false;
        let options = request.options;
        slot.extras = (options != Options::default()).then(|| {
            let mut extras = LeaseExtras::new(self.now);
            extras.fence_above = options.fence_above;
            extras.max_waiters = options.max_waiters;
            extras.sharing = options.sharing;
            extras.replicas = options.replicas;
            extras
        });
        self.leases_with_token_rotation += usize::from(options.rotate_token);
        Ok(index)
    }
}
