//! Collects the results of the checks.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{Check, CheckStatus};

/// The results so far. Clones share them, so that they can be printed while a check hangs.
#[derive(Clone, Default)]
pub(super) struct Report(Arc<Mutex<Vec<Check>>>);

impl Report {
    pub(super) fn push(&self, check: Check) {
        self.checks().push(check);
    }

    pub(super) fn extend(&self, checks: impl IntoIterator<Item = Check>) {
        checks.into_iter().for_each(|check| self.push(check));
    }

    /// Returns whether a check with one of these names has failed.
    pub(super) fn has_failed(&self, names: &[&str]) -> bool {
        self.checks()
            .iter()
            .any(|check| check.status == CheckStatus::Fail && names.contains(&check.name))
    }

    pub(super) fn take(&self) -> Vec<Check> {
        std::mem::take(&mut self.checks())
    }

    fn checks(&self) -> MutexGuard<'_, Vec<Check>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
