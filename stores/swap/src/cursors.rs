//! Gives numbers to the positions of unfinished lists, because the cursor of a query is a number.

use std::collections::BTreeMap;

use tenure_client::StoreFault;
use tenure_client::engine::{Bytes, StoreError};

/// A list that is cancelled leaves its position behind, so the oldest ones are dropped.
const MAX_POSITIONS: usize = 4_096;

#[derive(Debug, Default)]
pub(crate) struct Cursors {
    positions: BTreeMap<u64, Bytes>,
    last: u64,
}

impl Cursors {
    /// Returns the cursor of a position, or 0 for none.
    pub(crate) fn keep(&mut self, position: Option<Bytes>) -> u64 {
        let Some(position) = position else { return 0 };
        if self.positions.len() == MAX_POSITIONS {
            self.positions.pop_first();
        }
        self.last += 1;
        self.positions.insert(self.last, position);
        self.last
    }

    pub(crate) fn take(&mut self, cursor: u64) -> Result<Option<Bytes>, StoreError> {
        let forgotten = || StoreError::new(StoreFault::Busy, "too many lists run at the same time");
        (cursor != 0)
            .then(|| self.positions.remove(&cursor).ok_or_else(forgotten))
            .transpose()
    }
}
