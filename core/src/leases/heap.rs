//! Finds the earliest deadline of all leases. This is a binary heap that also stores the position of each lease, so that a deadline can be
//! changed.

use alloc::vec::Vec;
use core::mem::replace;

use super::make_room;
use crate::time::{Deadline, DeadlineReason, Tick};

const NOT_IN_HEAP: u32 = u32::MAX;

#[derive(Clone, Debug, Default)]
pub(super) struct DeadlineHeap {
    entries: Vec<(Tick, u32, DeadlineReason)>,
    /// The position of each lease in `entries`, or `NOT_IN_HEAP` if the lease has no deadline.
    positions: Vec<u32>,
}

impl DeadlineHeap {
    pub(super) fn first(&self) -> Option<(Tick, u32, DeadlineReason)> {
        self.entries.first().copied()
    }

    /// Sets, moves or removes the deadline of a lease.
    pub(super) fn set(&mut self, lease: u32, deadline: Deadline) {
        let index = lease as usize;
        while self.positions.len() <= index {
            make_room(&mut self.positions);
            self.positions.push(NOT_IN_HEAP);
        }
        match (self.positions[index], deadline) {
            (NOT_IN_HEAP, Deadline::At(tick, reason)) => {
                let position = self.entries.len();
                make_room(&mut self.entries);
                self.entries.push((tick, lease, reason));
                self.positions[index] = position as u32;
                self.sift_up(position);
            }
            (NOT_IN_HEAP, _) => {}
            (position, Deadline::At(tick, reason)) => {
                let position = position as usize;
                let (old_tick, ..) = replace(&mut self.entries[position], (tick, lease, reason));
                match tick < old_tick {
                    true => self.sift_up(position),
                    false => self.sift_down(position),
                }
            }
            (position, _) => {
                let position = position as usize;
                self.positions[index] = NOT_IN_HEAP;
                self.entries.swap_remove(position);
                if let Some(&(_, moved, _)) = self.entries.get(position) {
                    self.positions[moved as usize] = position as u32;
                    self.sift_up(position);
                    self.sift_down(self.positions[moved as usize] as usize);
                }
            }
        }
    }

    #[inline(always)]
    fn sift_up(&mut self, mut position: usize) {
        while position > 0 {
            let parent = (position - 1) / 2;
            if self.entries[parent] <= self.entries[position] {
                break;
            }
            self.swap(parent, position);
            position = parent;
        }
    }

    #[inline(always)]
    fn sift_down(&mut self, mut position: usize) {
        loop {
            let left = 2 * position + 1;
            let Some(mut smallest) = self.entries.get(left).map(|_| left) else {
                break;
            };
            if self
                .entries
                .get(left + 1)
                .is_some_and(|right| *right < self.entries[left])
            {
                smallest = left + 1;
            }
            if self.entries[position] <= self.entries[smallest] {
                break;
            }
            self.swap(position, smallest);
            position = smallest;
        }
    }

    fn swap(&mut self, a: usize, b: usize) {
        self.entries.swap(a, b);
        self.positions[self.entries[a].1 as usize] = a as u32;
        self.positions[self.entries[b].1 as usize] = b as u32;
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
