//! The local queues. Each lock has a queue with the requests of this process. The first request in the queue holds the lock or tries to
//! acquire it.

use super::Slot;
use super::index::{KeyIndex, NO_LEASE};

/// The position of a request in the queue that this process keeps for the lock.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueuePosition {
    pub(super) is_queued: bool,
    pub(super) is_first: bool,
    pub(super) next: u32,
    /// The previous lease in the queue. For the first lease, this field points to the last lease in the queue.
    previous: u32,
}

impl Default for QueuePosition {
    fn default() -> QueuePosition {
        QueuePosition {
            is_queued: false,
            is_first: false,
            next: NO_LEASE,
            previous: NO_LEASE,
        }
    }
}

impl KeyIndex {
    /// Returns the first lease in the queue for this key.
    pub(super) fn first_in_queue(&self, slots: &[Slot], key: &[u8]) -> Option<u32> {
        self.find(key, |first_in_queue| {
            slots[first_in_queue as usize].key == key
        })
    }

    /// Creates the queue for a lock, with the request in `slots[index]` as its only entry. The lock must not have a queue yet.
    pub(super) fn create_queue(&mut self, slots: &mut [Slot], index: u32) {
        self.insert(&slots[index as usize].key, index);
        slots[index as usize].place = QueuePosition {
            is_queued: true,
            is_first: true,
            previous: index,
            ..QueuePosition::default()
        };
    }

    /// Adds a lease to the end of a queue.
    pub(super) fn add_to_queue(&mut self, slots: &mut [Slot], first_in_queue: u32, index: u32) {
        let last = core::mem::replace(&mut slots[first_in_queue as usize].place.previous, index);
        slots[last as usize].place.next = index;
        slots[index as usize].place = QueuePosition {
            is_queued: true,
            previous: last,
            ..QueuePosition::default()
        };
    }

    /// Puts a lease at the front of its lock's queue, whether or not the lease was already queued.
    pub(super) fn move_to_front(&mut self, slots: &mut [Slot], index: u32) {
        if slots[index as usize].place.is_queued {
            self.remove_from_queue(slots, index);
        }
        match self.first_in_queue(slots, &slots[index as usize].key) {
            None => self.create_queue(slots, index),
            Some(old) => {
                self.replace(old, index);
                let place = &mut slots[old as usize].place;
                let last = core::mem::replace(&mut place.previous, index);
                place.is_first = false;
                slots[index as usize].place = QueuePosition {
                    is_queued: true,
                    is_first: true,
                    next: old,
                    previous: last,
                };
            }
        }
    }

    /// Removes a lease from its queue. If the lease was at the front, returns its successor.
    pub(super) fn remove_from_queue(&mut self, slots: &mut [Slot], index: u32) -> Option<u32> {
        let place = slots[index as usize].place;
        let mut new_first = None;
        if place.is_first && place.next == NO_LEASE {
            self.remove(index);
        } else if place.is_first {
            self.replace(index, place.next);
            let next = &mut slots[place.next as usize].place;
            next.is_first = true;
            next.previous = place.previous;
            new_first = Some(place.next);
        } else {
            slots[place.previous as usize].place.next = place.next;
            if place.next == NO_LEASE {
                if let Some(first_in_queue) = self.first_in_queue(slots, &slots[index as usize].key)
                {
                    slots[first_in_queue as usize].place.previous = place.previous;
                }
            } else {
                slots[place.next as usize].place.previous = place.previous;
            }
        }
        slots[index as usize].place = QueuePosition::default();
        new_first
    }
}
