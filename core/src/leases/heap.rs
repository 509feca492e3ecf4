//! Finds the earliest deadline of all leases. This is a binary heap that also stores the position
//! of each lease, so that a deadline can be changed.

use alloc::vec::Vec;

use super::{make_room, resize_to_contain};
use crate::time::{Deadline, DeadlineReason, Tick};

const NOT_IN_HEAP: u32 = u32::MAX;

/// A deadline, the index of its lease, and its reason.
type HeapEntry = (Tick, u32, DeadlineReason);

#[derive(Clone, Debug, Default)]
pub(super) struct DeadlineHeap {
    entries: Vec<HeapEntry>,
    /// The position of each lease in `entries`, or `NOT_IN_HEAP` if the lease has no deadline.
    positions: Vec<u32>,
}

impl DeadlineHeap {
    pub(super) fn first(&self) -> Option<HeapEntry> {
        self.entries.first().copied()
    }

    /// Sets, moves or removes the deadline of a lease.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    pub(super) fn set(&mut self, lease: u32, deadline: Deadline) {
        resize_to_contain(&mut self.positions, lease, NOT_IN_HEAP);
        let position = self.positions[lease as usize] as usize;
        debug_assert!(
            self.entries
                .get(position)
                .is_none_or(|entry| entry.1 == lease)
        );
        match (position < self.entries.len(), deadline) {
            (true, Deadline::At(tick, reason)) => self.place(position, (tick, lease, reason)),
            (false, Deadline::At(tick, reason)) => {
                make_room(&mut self.entries);
                self.entries.push((tick, lease, reason));
                self.place(self.entries.len() - 1, (tick, lease, reason));
            }
            (true, _) => {
                self.positions[lease as usize] = NOT_IN_HEAP;
                // The last entry fills the gap, unless it is the one to remove.
                if let Some(last) = self.entries.pop()
                    && position < self.entries.len()
                {
                    self.place(position, last);
                }
            }
            (false, _) => {}
        }
    }

    /// Replaces the entry at `position` with `entry`, and moves the new entry up or down to where
    /// it belongs.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    fn place(&mut self, mut position: usize, entry: HeapEntry) {
        while let Some(other) = self.neighbour_out_of_order(position, entry) {
            self.write(position, self.entries[other]);
            position = other;
        }
        self.write(position, entry);
    }

    /// Returns the position that `entry` must move to: the parent if `entry` is due before it, or
    /// the earlier child if `entry` is due after it. Returns `None` if `entry` belongs at
    /// `position`.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    fn neighbour_out_of_order(&self, position: usize, entry: HeapEntry) -> Option<usize> {
        if position > 0 && entry < self.entries[(position - 1) / 2] {
            return Some((position - 1) / 2);
        }
        let left = 2 * position + 1;
        let left_entry = self.entries.get(left)?;
        let right_entry = self.entries.get(left + 1);
        let is_right_earlier = right_entry.is_some_and(|right| right < left_entry);
        let child = if is_right_earlier { left + 1 } else { left };
        (self.entries[child] < entry).then_some(child)
    }

    #[cfg_attr(not(target_os = "none"), inline(always))]
    fn write(&mut self, position: usize, entry: HeapEntry) {
        self.entries[position] = entry;
        self.positions[entry.1 as usize] = position as u32;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::rng::Rng;

    #[test]
    fn random_operations_match_a_sorted_map() {
        let (mut heap, mut model, mut rng) =
            (DeadlineHeap::default(), BTreeMap::new(), Rng::new(3));
        for _ in 0..20_000 {
            let lease = (rng.next_u64() % 50) as u32;
            let deadline = match rng.next_u64() % 4 {
                0 => Deadline::Never,
                _ => Deadline::At(
                    Tick::from_micros(rng.next_u64() % 100),
                    DeadlineReason::Retry,
                ),
            };
            heap.set(lease, deadline);
            match deadline {
                Deadline::At(tick, reason) => model.insert(lease, (tick, lease, reason)),
                _ => model.remove(&lease),
            };
            let smallest = model.values().min().copied();
            assert_eq!(heap.first(), smallest);
        }
    }
}
