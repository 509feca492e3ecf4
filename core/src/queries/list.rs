//! The state of a query that lists locks.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::mem;

use super::{LockInfo, LockList, QueryStep};
use crate::names::Names;
use crate::record::QueueInfo;
use crate::store::Bytes;

/// The maximum number of keys that a query reads in one batch. The server sends up to four replies
/// per key, and the total number of replies must fit into a `u8`.
const MAX_BATCH_SIZE: usize = 60;
/// The preferred number of keys per page of a scan. A page of this size fits into one reply, even
/// with the longest lock names.
const PREFERRED_PAGE_SIZE: u64 = 64;
/// The maximum number of keys to scan for one page. A query starts with a lower number, and doubles
/// it after a page with few locks.
const MAX_SCAN_COUNT: u64 = 4096;

/// The state of a query that lists locks. The query scans one page of keys, reads these keys in
/// batches, and then scans the next page.
#[derive(Clone, Debug, Default)]
pub(super) struct ListProgress {
    key_prefix: Bytes,
    /// The maximum number of names to return.
    limit: usize,
    /// The number of keys to scan for the next page.
    scan_count: u64,
    /// The cursor of the next page. 0 before the first page and after the last page.
    cursor: u64,
    /// The keys that were found but not read yet.
    unread_keys: VecDeque<Bytes>,
    /// The lock names found so far, each with its details. The details are `None` if the key was
    /// not read yet, or no longer exists.
    found_locks: BTreeMap<Vec<u8>, Option<LockInfo>>,
    /// Whether there are more locks than `limit`.
    has_more: bool,
    pub(super) restart_count: u8,
    pub(super) servers: ListedServers,
}

/// The servers that a query scans one after another, if there are several.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ListedServers {
    /// The position of the server that the current step goes to.
    pub(crate) current: usize,
    /// 0 until the router has set it.
    pub(crate) count: usize,
    /// Identifies the router's list of servers.
    pub(crate) version: u64,
}

impl ListProgress {
    pub(super) fn new(key_prefix: Bytes, limit: usize) -> ListProgress {
        ListProgress {
            key_prefix,
            limit,
            scan_count: PREFERRED_PAGE_SIZE,
            ..ListProgress::default()
        }
    }

    /// Starts over after a lost connection or a redirect, and returns the first step. Discards
    /// partial results, because the client may reach a different server.
    pub(super) fn restart(&mut self) -> QueryStep {
        *self = ListProgress {
            restart_count: self.restart_count + 1,
            ..ListProgress::new(mem::take(&mut self.key_prefix), self.limit)
        };
        self.scan_step()
    }

    /// Returns the step that scans the next page.
    pub(super) fn scan_step(&self) -> QueryStep {
        QueryStep::Scan {
            start: self.key_prefix.clone(),
            cursor: self.cursor,
            count: self.scan_count,
        }
    }

    /// Returns the step that follows a reply, or `None` if the list is complete.
    pub(super) fn next_step(&mut self) -> Option<QueryStep> {
        if self.unread_keys.is_empty() {
            let servers = &mut self.servers;
            if self.cursor == 0 {
                servers.current += 1;
            }
            let has_next_page = self.cursor != 0 || servers.current < servers.count;
            return (has_next_page && !self.has_more).then(|| self.scan_step());
        }
        let batch_size = self.unread_keys.len().min(MAX_BATCH_SIZE);
        let keys = self.unread_keys.drain(..batch_size).collect();
        Some(QueryStep::Read { keys })
    }

    pub(super) fn add_page(&mut self, names: &Names, cursor: u64, keys: Vec<Bytes>) {
        self.cursor = cursor;
        // Aim for `PREFERRED_PAGE_SIZE` matches per page: scan more keys after a small page, and
        // fewer keys after a large page.
        let key_count = keys.len() as u64;
        if key_count <= PREFERRED_PAGE_SIZE / 4 {
            self.scan_count = (self.scan_count * 2).min(MAX_SCAN_COUNT);
        } else if key_count > PREFERRED_PAGE_SIZE {
            self.scan_count = (self.scan_count / 2).max(PREFERRED_PAGE_SIZE);
        }
        // A server's pattern can match more keys than those with the prefix.
        for key in keys
            .into_iter()
            .filter(|key| key.starts_with(&self.key_prefix))
        {
            // Skip keys that are not locks. Also skip duplicates, because a scan can return a key
            // twice.
            let is_new = |name: &Vec<u8>| !self.found_locks.contains_key(name);
            let Some(name) = names.name_of(&key).filter(is_new) else {
                continue;
            };
            if self.found_locks.len() == self.limit {
                self.has_more = true;
                break;
            }
            self.found_locks.insert(name, None);
            self.unread_keys.push_back(key);
        }
    }

    /// Records what the store has reported about each of `keys`.
    pub(super) fn add_locks(
        &mut self,
        names: &Names,
        keys: &[Bytes],
        mut locks: Vec<Option<LockInfo>>,
    ) {
        // A store may read the queue whenever a step has only one key. All entries of a list have
        // the same facts.
        for lock in locks.iter_mut().flatten() {
            lock.set_queue(&QueueInfo::default());
        }
        let locks = keys.iter().zip(locks);
        let locks = locks.filter_map(|(key, lock)| Some((names.name_of(key)?, lock)));
        self.found_locks.extend(locks);
    }

    /// Returns the locks that were found. Omits locks that were released after the scan found them.
    pub(super) fn take_result(&mut self) -> LockList {
        let found_locks = mem::take(&mut self.found_locks).into_iter();
        let names = found_locks.filter_map(|(name, lock)| Some((name.into(), lock?)));
        LockList {
            names: names.collect(),
            has_more: self.has_more,
        }
    }
}
