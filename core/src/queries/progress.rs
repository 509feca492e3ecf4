//! The state of a query between its steps.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use super::{LockInfo, LockList, Query, QueryStep, StoreFacts};
use crate::error::ConfigError;
use crate::names::{Names, glob_pattern};

/// The maximum number of keys that a query reads in one batch. The server sends up to four replies per key, and the total number of replies
/// must fit into a `u8`.
const MAX_BATCH_SIZE: usize = 60;
/// The preferred number of keys per page of a scan. A page of this size fits into one reply, even with the longest lock names.
const PREFERRED_PAGE_SIZE: u64 = 64;
/// The maximum number of keys to scan for one page. A query starts with a lower number, and doubles it after a page with few locks.
const MAX_SCAN_COUNT: u64 = 4096;

/// The state of a query between its steps.
#[derive(Clone, Debug)]
pub(super) enum Progress {
    Inspect {
        key: [Vec<u8>; 1],
    },
    List(ListProgress),
    ForceRelease {
        key: Vec<u8>,
        /// If this is `Some`, the store removes only the holder with this token.
        expected_token: Option<Vec<u8>>,
    },
    /// What the store has reported so far.
    StoreInfo(StoreFacts),
}

/// The state of a query that lists locks.
#[derive(Clone, Debug)]
pub(super) struct ListProgress {
    key_prefix: Vec<u8>,
    pattern: Vec<u8>,
    /// The maximum number of names to return.
    limit: usize,
    /// The number of keys to scan for the next page.
    scan_count: u64,
    /// The cursor of the next page. `None` after the last page.
    cursor: Option<u64>,
    /// The keys that were found but not read yet.
    unread_keys: VecDeque<Vec<u8>>,
    /// The keys that the current step reads.
    batch: Vec<Vec<u8>>,
    /// The lock names found so far, each with its details. The details are `None` if the key was not read yet, or no longer exists.
    found_locks: BTreeMap<Vec<u8>, Option<LockInfo>>,
    /// The index of the next key in `batch`.
    next_key_index: usize,
    /// Whether there are more locks than `limit`.
    has_more: bool,
    pub(super) restart_count: u8,
}

impl Progress {
    pub(super) fn new(names: &Names, query: &Query<'_>) -> Result<Progress, ConfigError> {
        let key_of = |name| {
            let mut key = Vec::new();
            names.write_key(name, &mut key).map(|()| key)
        };
        Ok(match *query {
            Query::Inspect { name } => Progress::Inspect {
                key: [key_of(name)?],
            },
            Query::ForceRelease { name } => Progress::ForceRelease {
                key: key_of(name)?,
                expected_token: None,
            },
            Query::ReleaseByToken { name, token } => Progress::ForceRelease {
                key: key_of(name)?,
                expected_token: Some(token.to_vec()),
            },
            Query::StoreInfo => Progress::StoreInfo(StoreFacts::default()),
            Query::List { start, limit } => {
                Progress::List(ListProgress::new(names.key_prefix(start)?, limit))
            }
        })
    }

    /// Restarts the query after the connection was lost. Discards partial results, because the client may reconnect to a different server.
    pub(super) fn restart(&mut self) {
        match self {
            Progress::Inspect { .. } | Progress::ForceRelease { .. } => {}
            Progress::StoreInfo(store_facts) => *store_facts = StoreFacts::default(),
            Progress::List(list) => {
                let restart_count = list.restart_count + 1;
                *list = ListProgress::new(core::mem::take(&mut list.key_prefix), list.limit);
                list.restart_count = restart_count;
            }
        }
    }

    pub(super) fn step<'a>(&'a self, released_by: &'a str) -> QueryStep<'a> {
        match self {
            Progress::Inspect { key } => QueryStep::Read { keys: key },
            Progress::ForceRelease {
                key,
                expected_token,
            } => QueryStep::ForceRelease {
                key,
                released_by,
                expected_token: expected_token.as_deref(),
            },
            Progress::StoreInfo(_) => QueryStep::StoreInfo,
            Progress::List(list) if !list.batch.is_empty() => QueryStep::Read { keys: &list.batch },
            Progress::List(list) => QueryStep::Scan {
                cursor: list.cursor.unwrap_or(0),
                start: &list.key_prefix,
                pattern: &list.pattern,
                count: list.scan_count,
            },
        }
    }
}

impl ListProgress {
    fn new(key_prefix: Vec<u8>, limit: usize) -> ListProgress {
        ListProgress {
            pattern: glob_pattern(&key_prefix),
            key_prefix,
            limit,
            scan_count: PREFERRED_PAGE_SIZE,
            cursor: Some(0),
            unread_keys: VecDeque::new(),
            batch: Vec::new(),
            found_locks: BTreeMap::new(),
            next_key_index: 0,
            has_more: false,
            restart_count: 0,
        }
    }

    pub(super) fn handle_page<'a>(
        &mut self,
        names: &Names,
        cursor: u64,
        keys: impl Iterator<Item = &'a [u8]>,
    ) {
        self.cursor = Some(cursor).filter(|cursor| *cursor != 0);
        let mut key_count = 0;
        for key in keys {
            key_count += 1;
            // Skip keys that are not locks. Also skip duplicates, because a scan can return a key twice.
            let Some(name) = names.name_of(key) else {
                continue;
            };
            if self.found_locks.contains_key(&name) {
                continue;
            }
            if self.found_locks.len() == self.limit {
                self.has_more = true;
                continue;
            }
            self.found_locks.insert(name, None);
            self.unread_keys.push_back(key.to_vec());
        }
        // Aim for `PREFERRED_PAGE_SIZE` matches per page: scan more keys after a small page, and fewer keys after a large page.
        if key_count <= PREFERRED_PAGE_SIZE / 4 {
            self.scan_count = (self.scan_count * 2).min(MAX_SCAN_COUNT);
        } else if key_count > PREFERRED_PAGE_SIZE {
            self.scan_count = (self.scan_count / 2).max(PREFERRED_PAGE_SIZE);
        }
        if self.has_more {
            self.cursor = None;
        }
        self.start_next_batch();
    }

    /// Selects the keys that the next step reads. The batch is empty if no keys are left.
    fn start_next_batch(&mut self) {
        let batch_size = self.unread_keys.len().min(MAX_BATCH_SIZE);
        self.batch.clear();
        self.batch.extend(self.unread_keys.drain(..batch_size));
        self.next_key_index = 0;
    }

    /// Records what the server reported about the next key in `batch`. Returns `true` if this was the last key in `batch`.
    pub(super) fn handle_lock_info(&mut self, names: &Names, lock_info: Option<LockInfo>) -> bool {
        let key = self.batch.get(self.next_key_index);
        if let Some(name) = key.and_then(|key| names.name_of(key)) {
            self.found_locks.insert(name, lock_info);
        }
        self.next_key_index += 1;
        if self.next_key_index < self.batch.len() {
            return false;
        }
        self.start_next_batch();
        true
    }

    /// Returns the list of locks if all keys were read. Otherwise returns `None`.
    pub(super) fn take_if_complete(&mut self) -> Option<LockList> {
        if !self.batch.is_empty() || self.cursor.is_some() {
            return None;
        }
        let found_locks = core::mem::take(&mut self.found_locks).into_iter();
        // The result omits locks that were released after the scan found them.
        let names = found_locks.filter_map(|(name, lock_info)| {
            let name: Box<[u8]> = name.into_boxed_slice();
            Some((name, lock_info?))
        });
        Some(LockList {
            names: names.collect(),
            has_more: self.has_more,
        })
    }
}
