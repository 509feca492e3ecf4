//! The local queues. Each lock has a queue with the requests of this process. The first request in
//! the queue holds the lock or tries to acquire it.

use crate::time::Tick;
use alloc::vec::Vec;
use core::mem::take;

use super::index::KeyIndex;
use super::{LeaseId, LeaseTable, Slot};

/// How far from the front of the queue a [companion](super::companions) can be.
pub(super) const MAX_COMPANIONS: usize = 256;

/// The position of a request in the queue that this process keeps for the lock. The queue is a
/// ring: the last request precedes the first.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueuePosition {
    pub(super) is_first: bool,
    /// Whether the queue may be longer than `max_waiters` allows. Only the first request has this.
    pub(super) has_excess: bool,
    next: u32,
    previous: u32,
}

/// Returns the requests in the queue that begins with `first_in_queue`.
pub(super) fn requests(slots: &[Slot], first_in_queue: u32) -> impl Iterator<Item = &Slot> {
    let indexes = core::iter::successors(Some(first_in_queue), |index| next(slots, *index));
    indexes.map(|index| &slots[index as usize])
}

/// Returns the request behind this one.
pub(super) fn next(slots: &[Slot], index: u32) -> Option<u32> {
    let next = slots[index as usize].place?.next;
    (!slots[next as usize].place?.is_first).then_some(next)
}

impl KeyIndex {
    /// Returns the first lease in the queue for this key.
    pub(super) fn first_in_queue(&self, slots: &[Slot], key: &[u8]) -> Option<u32> {
        self.find(key, |first| slots[first as usize].key == key)
    }

    /// Adds a lease to the end of its lock's queue, which begins with `first`. If `first` is
    /// `None`, creates that queue.
    pub(super) fn add_to_queue(&mut self, slots: &mut [Slot], first: Option<u32>, index: u32) {
        debug_assert!(
            slots[index as usize].place.is_none(),
            "a request is in one queue at most"
        );
        let next = first.unwrap_or(index);
        let previous = first.map_or(index, |first| place(slots, first).previous);
        let is_first = first.is_none();
        slots[index as usize].place = Some(QueuePosition {
            is_first,
            has_excess: false,
            next,
            previous,
        });
        if is_first {
            return self.insert(&slots[index as usize].key, index);
        }
        place(slots, previous).next = index;
        place(slots, next).previous = index;
    }

    /// Puts a lease at the front of its lock's queue, whether or not the lease was already queued.
    /// Returns the lease that was at the front.
    pub(super) fn move_to_front(&mut self, slots: &mut [Slot], index: u32) -> Option<u32> {
        self.remove_from_queue(slots, index);
        let first = self.first_in_queue(slots, &slots[index as usize].key);
        self.add_to_queue(slots, first, index);
        // The queue is a ring, so the last request becomes the first one by moving the mark
        // `is_first`.
        let former_first = first?;
        place(slots, former_first).is_first = false;
        place(slots, index).is_first = true;
        place(slots, index).has_excess = take(&mut place(slots, former_first).has_excess);
        self.replace(former_first, index);
        Some(former_first)
    }

    /// Removes a lease from its queue, if it is in one. If the lease was at the front, returns its
    /// successor.
    pub(super) fn remove_from_queue(&mut self, slots: &mut [Slot], index: u32) -> Option<u32> {
        let removed = slots[index as usize].place.take()?;
        if removed.next == index {
            self.remove(index);
            return None;
        }
        place(slots, removed.previous).next = removed.next;
        let next = place(slots, removed.next);
        next.previous = removed.previous;
        next.is_first |= removed.is_first;
        next.has_excess |= removed.has_excess;
        removed.is_first.then(|| {
            self.replace(index, removed.next);
            removed.next
        })
    }
}

pub(super) fn place(slots: &mut [Slot], index: u32) -> &mut QueuePosition {
    let place = slots[index as usize].place.as_mut();
    place.expect("a queue links only queued requests")
}

/// Returns when each request that waits for this key gives up. It is `Tick::MAX` for a request
/// without a limit.
pub fn wait_ends(table: &LeaseTable, key: &[u8]) -> impl Iterator<Item = Tick> {
    let first = table.first_in_queue(key).into_iter();
    let requests = first.flat_map(|first| requests(&table.slots, first));
    requests.filter_map(|slot| slot.lease.wait_end())
}

/// Makes [`poll_new_waiter`] report when a new request finds that it has to wait: behind another
/// request of this client, or because the store refuses it.
pub fn watch_for_wait(table: &mut LeaseTable, id: LeaseId) {
    let slot = &table.slots[id.index()];
    let first = slot.place.filter(|place| !place.is_first);
    let first = first.and_then(|_| table.first_in_queue(&slot.key));
    let has_to_wait = first.is_some_and(|first| {
        let last_seen = table.slots[first as usize].last_seen.as_ref();
        let was_refused = last_seen.is_some_and(|seen| seen.taken_at.is_some());
        // Shared requests enter together, so the store's answer to the first decides for all,
        // unless a writer is between them. The bound keeps a burst of readers at linear cost.
        let mut front = requests(&table.slots, first).take(MAX_COMPANIONS);
        was_refused || !slot.is_shared() || front.any(|request| !request.is_shared())
    });
    let new_waiters = table.new_waiters.get_or_insert_default();
    new_waiters.extend(has_to_wait.then_some(id));
}

/// Returns whether a lock was taken when it was requested.
#[inline]
pub fn has_waited(table: &LeaseTable, id: LeaseId) -> bool {
    let last_seen = table.slot(id).and_then(|it| it.last_seen.as_ref());
    last_seen.is_some_and(|it| it.has_waited)
}

/// Gives a new request the place in a fair queue that its caller has had since `requested_at`.
pub fn backdate(table: &mut LeaseTable, id: LeaseId, requested_at: Tick) {
    let slot = &mut table.slots[id.index()];
    let earlier = slot.requested_at.saturating_since(requested_at);
    slot.requested_at = slot.requested_at.min(requested_at);
    slot.requested_at_ms = slot
        .requested_at_ms
        .saturating_sub(earlier.as_millis() as u64);
}

/// Returns whether any lease is neither held nor pausing between its attempts.
pub fn has_open_steps(table: &LeaseTable) -> bool {
    table.len() > table.held_count + table.waiters_in_backoff.len()
}

/// Reports the first refusal of a request, also for those that would have entered with it.
pub(super) fn report_refusal(slots: &[Slot], id: LeaseId, new_waiters: &mut Vec<LeaseId>) {
    let slot = &slots[id.index()];
    if slot.is_shared() && slot.place.is_some_and(|place| place.is_first) {
        let first = id.index() as u32;
        let indexes = core::iter::successors(Some(first), |index| next(slots, *index));
        new_waiters.extend(indexes.map(|index| LeaseId {
            index,
            generation: slots[index as usize].generation,
        }));
    } else {
        new_waiters.push(id);
    }
}

/// Returns a request that has begun to wait. It may have ended since.
#[inline]
pub fn poll_new_waiter(table: &mut LeaseTable) -> Option<LeaseId> {
    table.new_waiters.as_mut()?.pop()
}
