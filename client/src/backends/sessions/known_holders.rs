//! Remembers who holds the locks that requests wait for, if the server charges much for that answer.

use std::collections::HashMap;
use std::time::Duration;

use tenure_core::store::KeyHolder;
use tenure_core::time::Tick;

use crate::backends::leases::engine_trait::Bytes;

/// For this long, a waiter needs no new answer. It shows the holder only when its wait times out.
const MAX_AGE: Duration = Duration::from_secs(15);

/// The holder of each key, and when the server has named it.
#[derive(Debug, Default)]
pub(super) struct KnownHolders {
    holders: HashMap<Bytes, (KeyHolder, Tick)>,
    /// How many were left by the last removal of old ones.
    count_after_sweep: usize,
}

impl KnownHolders {
    /// Returns the holder, unless it is time to ask the server again.
    pub(super) fn get(&self, key: &[u8], now: Tick) -> Option<&KeyHolder> {
        let (holder, named_at) = self.holders.get(key)?;
        (now < *named_at + MAX_AGE).then_some(holder)
    }

    pub(super) fn insert(&mut self, key: &[u8], holder: KeyHolder, now: Tick) {
        if self.holders.len() > 2 * self.count_after_sweep {
            self.holders.retain(|_, (_, at)| now < *at + MAX_AGE);
            self.count_after_sweep = self.holders.len();
        }
        self.holders.insert(key.into(), (holder, now));
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.holders.remove(key);
    }
}
