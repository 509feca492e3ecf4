//! A lock between its grant and the start of its work.

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::api::lock::Lock;

/// Until the work begins, dropping this guard ignores the minimum hold time. So after an error or a
/// cancellation, the next caller can run the work at once.
pub(crate) struct UnusedLock {
    /// `None` only while the guard is consumed.
    lock: Option<Lock>,
    has_work_begun: AtomicBool,
}

impl UnusedLock {
    pub(crate) fn new(lock: Lock) -> UnusedLock {
        UnusedLock {
            lock: Some(lock),
            has_work_begun: AtomicBool::new(false),
        }
    }

    /// Makes the minimum hold time apply from now on.
    pub(crate) fn begin_work(&self) {
        self.has_work_begun.store(true, Ordering::Relaxed);
    }

    pub(crate) fn into_lock(mut self) -> Lock {
        self.lock.take().expect("the guard has its lock")
    }
}

impl Deref for UnusedLock {
    type Target = Lock;

    fn deref(&self) -> &Lock {
        self.lock.as_ref().expect("the guard has its lock")
    }
}

impl Drop for UnusedLock {
    fn drop(&mut self) {
        if *self.has_work_begun.get_mut() {
            return;
        }
        if let Some(lock) = self.lock.take() {
            lock.release_unused();
        }
    }
}
