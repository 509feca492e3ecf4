//! Metric names that are known only at run time.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

/// Returns a copy of `name` that is never freed. Each name is copied once. Returns `None` for a new
/// name if there are `max_count` already.
pub(crate) fn intern(name: &str, max_count: usize) -> Option<&'static str> {
    static NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    if !names.contains(name) && names.len() < max_count {
        names.insert(name.to_owned().leak());
    }
    names.get(name).copied()
}
