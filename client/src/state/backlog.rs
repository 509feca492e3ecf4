//! Counts the writes of `once` that have not ended, for a drain and for the limit on memory.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::admission::Admission;

/// While results of this size wait after a failure, no more work begins.
const MAX_FAILING_BYTES: usize = 32 << 20;
/// A small result counts as this much, because it also has a task and a lock.
const MIN_SIZE: usize = MAX_FAILING_BYTES / 4_096;

/// All connections of a client share this.
#[derive(Default)]
pub(crate) struct Backlog {
    /// The results that are being written, or that were given up during a drain.
    pub(crate) unstored_results: AtomicUsize,
    /// The writes that need a new lock. They hold none meanwhile, so a drain must know of them.
    pub(crate) late_writes: AtomicUsize,
    /// Whether work was dropped halfway during a drain.
    pub(crate) has_cut_off_work: AtomicBool,
    failing_bytes: AtomicUsize,
    pub(crate) admission: Admission,
}

impl Backlog {
    /// Adds a result whose first write has failed. On a healthy store, any number may be under way.
    pub(crate) fn add_failing(&self, size: usize) {
        self.failing_bytes.fetch_add(size.max(MIN_SIZE), SeqCst);
    }

    pub(crate) fn remove_failing(&self, size: usize) {
        self.failing_bytes.fetch_sub(size.max(MIN_SIZE), SeqCst);
    }

    pub(crate) fn is_full(&self) -> bool {
        self.failing_bytes.load(SeqCst) >= MAX_FAILING_BYTES
    }
}
