//! A hash table that finds a lease by its key. It grows by one bucket at a time (linear hashing),
//! so a request never has to wait for a full rehash.

use alloc::vec::Vec;

use super::{make_room, resize_to_contain};
use crate::rng::Rng;

/// The value that means "no lease".
const NO_LEASE: u32 = u32::MAX;

/// The hash table. It contains each lease at most once.
#[derive(Clone, Debug)]
pub(super) struct KeyIndex {
    /// The first lease of each bucket.
    buckets: Vec<u32>,
    /// For each lease, the hash of its key and the link to the next lease in its bucket.
    entries: Vec<IndexEntry>,
    len: usize,
    /// The seed is random, so that nobody can choose many names that all end up in the same bucket.
    seed: [u64; 2],
}

#[derive(Clone, Copy, Debug, Default)]
struct IndexEntry {
    hash: u32,
    /// The next lease in the same bucket.
    next: u32,
}

impl KeyIndex {
    pub(super) fn new(random: &mut Rng) -> KeyIndex {
        KeyIndex {
            buckets: Vec::from([NO_LEASE]),
            entries: Vec::new(),
            len: 0,
            seed: [random.next_u64(), random.next_u64() | 1],
        }
    }

    /// Looks up `key` and returns its position in the lease table. This index stores only the
    /// hashes of keys. When a hash matches, this method calls `has_key` with the position to check
    /// that the key matches too.
    pub(super) fn find(&self, key: &[u8], has_key: impl Fn(u32) -> bool) -> Option<u32> {
        if self.len == 0 {
            return None;
        }
        let hash = self.hash(key);
        let mut lease = self.buckets[self.bucket(hash)];
        while lease != NO_LEASE {
            let entry = self.entries[lease as usize];
            if entry.hash == hash && has_key(lease) {
                return Some(lease);
            }
            lease = entry.next;
        }
        None
    }

    /// Adds a lease whose key is not in the table.
    pub(super) fn insert(&mut self, key: &[u8], lease: u32) {
        resize_to_contain(&mut self.entries, lease, IndexEntry::default());
        self.link(self.hash(key), lease);
        self.len += 1;
        if self.len > self.buckets.len() {
            self.split();
        }
    }

    /// Removes a lease that is in the table.
    pub(super) fn remove(&mut self, lease: u32) {
        *self.link_pointing_to(lease) = self.entries[lease as usize].next;
        self.len -= 1;
    }

    /// Replaces the lease `old` with the lease `new`. Both must have the same key.
    pub(super) fn replace(&mut self, old: u32, new: u32) {
        resize_to_contain(&mut self.entries, new, IndexEntry::default());
        self.entries[new as usize] = self.entries[old as usize];
        *self.link_pointing_to(old) = new;
    }

    fn link(&mut self, hash: u32, lease: u32) {
        let bucket = self.bucket(hash);
        let next = core::mem::replace(&mut self.buckets[bucket], lease);
        self.entries[lease as usize] = IndexEntry { hash, next };
    }

    /// Returns the link that points to `lease`: either an element of `buckets`, or the `next` field
    /// of the previous lease.
    fn link_pointing_to(&mut self, lease: u32) -> &mut u32 {
        let bucket = self.bucket(self.entries[lease as usize].hash);
        let mut previous = self.buckets[bucket];
        if previous == lease {
            return &mut self.buckets[bucket];
        }
        while self.entries[previous as usize].next != lease {
            previous = self.entries[previous as usize].next;
        }
        &mut self.entries[previous as usize].next
    }

    /// Adds a bucket by splitting an existing bucket in two.
    fn split(&mut self) {
        let new_bucket = self.buckets.len();
        make_room(&mut self.buckets);
        self.buckets.push(NO_LEASE);
        let split_bucket = new_bucket & !(1 << new_bucket.ilog2());
        let mut lease = core::mem::replace(&mut self.buckets[split_bucket], NO_LEASE);
        while lease != NO_LEASE {
            let IndexEntry { hash, next } = self.entries[lease as usize];
            self.link(hash, lease);
            lease = next;
        }
    }

    fn bucket(&self, hash: u32) -> usize {
        let mask = self.buckets.len().next_power_of_two() - 1;
        let bucket = hash as usize & mask;
        if bucket < self.buckets.len() {
            bucket
        } else {
            // This bucket has not been split off yet. Clear the highest bit of the index to get its
            // parent bucket.
            bucket & mask >> 1
        }
    }

    fn hash(&self, key: &[u8]) -> u32 {
        let [start, factor] = self.seed;
        let mix = |hash: u64, word: [u8; 8]| {
            let product = u128::from(hash ^ u64::from_le_bytes(word)) * u128::from(factor);
            (product >> 64) as u64 ^ product as u64
        };
        let mut hash = start ^ key.len() as u64;
        let (words, rest) = key.as_chunks();
        for word in words {
            hash = mix(hash, *word);
        }
        let mut last_word = [0; 8];
        last_word[..rest.len()].copy_from_slice(rest);
        mix(mix(hash, last_word), [0; 8]) as u32
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::vec::Vec;

    use super::*;

    #[test]
    fn random_operations_match_a_sorted_map() {
        let mut random = Rng::new(7);
        let (mut index, mut model) = (KeyIndex::new(&mut random), BTreeMap::new());
        // The key of each lease. In production, `LeaseTable` stores these keys.
        let mut keys: Vec<Vec<u8>> = std::vec![Vec::new(); 600];
        for _ in 0..60_000 {
            let lease = (random.next_u64() % 600) as u32;
            let name = random.next_u64() % 400;
            let key = std::format!("lock:{name:0width$}", width = name as usize % 20).into_bytes();
            let found = index.find(&key, |lease| keys[lease as usize] == key);
            assert_eq!(found, model.get(&key).copied());
            let is_used = model.values().any(|other| *other == lease);
            match (found, is_used) {
                (None, false) => {
                    keys[lease as usize].clone_from(&key);
                    index.insert(&key, lease);
                    model.insert(key, lease);
                }
                (Some(old), false) => {
                    keys[lease as usize].clone_from(&key);
                    index.replace(old, lease);
                    model.insert(key, lease);
                }
                (Some(old), true) => {
                    index.remove(old);
                    model.remove(&key);
                }
                (None, true) => {}
            }
        }
        assert!(model.len() > 100);
    }

    #[test]
    fn names_are_spread_evenly_over_the_buckets() {
        let mut index = KeyIndex::new(&mut Rng::new(1));
        for lease in 0..10_000 {
            index.insert(std::format!("lock:order:{lease}").as_bytes(), lease);
        }
        let free_buckets = index
            .buckets
            .iter()
            .filter(|lease| **lease == NO_LEASE)
            .count();
        // Even an ideal hash function leaves about 37 % of the buckets free.
        assert!((3_000..4_500).contains(&free_buckets), "{free_buckets}");
    }

    #[test]
    fn rule_s13_names_with_the_same_hash_stay_apart() {
        let mut index = KeyIndex::new(&mut Rng::new(1));
        let mut seen = BTreeMap::new();
        let collision = (0_u64..).map(u64::to_le_bytes).find_map(|key| {
            let earlier = seen.insert(index.hash(&key), key)?;
            Some([earlier, key])
        });
        let keys = collision.unwrap();
        let find = |index: &KeyIndex| {
            keys.map(|key| index.find(&key, |lease| keys[lease as usize] == key))
        };

        index.insert(&keys[0], 0);
        assert_eq!(find(&index), [Some(0), None]);
        index.insert(&keys[1], 1);
        assert_eq!(find(&index), [Some(0), Some(1)]);
        index.remove(0);
        assert_eq!(find(&index), [None, Some(1)]);
    }
}
