//! The lock of a request, which its layers share.

use std::ops::Deref;
use std::sync::OnceLock;

use tenure_client::Lock;
use tenure_client::internal::cancel_work;

#[derive(Debug)]
pub(crate) struct SharedLock {
    /// `None` only at its end.
    lock: Option<Lock>,
    fate: OnceLock<Fate>,
}

/// Whether the handler has to make room for others whose clients have left.
#[derive(Debug, PartialEq)]
enum Fate {
    Spared,
    Cancelled,
}

impl SharedLock {
    pub(crate) fn new(lock: Lock) -> SharedLock {
        SharedLock {
            lock: Some(lock),
            fate: OnceLock::new(),
        }
    }

    /// Makes [`cancel`](SharedLock::cancel) do nothing.
    pub(crate) fn spare(&self) {
        _ = self.fate.set(Fate::Spared);
    }

    /// Cancels the handler, as a time limit does.
    pub(crate) fn cancel(&self) {
        if self.fate.set(Fate::Cancelled).is_ok() {
            cancel_work(self);
        }
    }

    /// Returns the lock, unless it must not be released.
    pub(crate) fn into_releasable(mut self) -> Option<Lock> {
        let is_cut_off = self.is_cut_off();
        self.lock.take_if(|_| !is_cut_off)
    }

    fn is_cut_off(&self) -> bool {
        self.fate.get() == Some(&Fate::Cancelled)
    }
}

impl Deref for SharedLock {
    type Target = Lock;

    fn deref(&self) -> &Lock {
        self.lock.as_ref().expect("the lock has not ended")
    }
}

impl Drop for SharedLock {
    fn drop(&mut self) {
        // The handler's query may go on. As after a crash, the lock lasts for the rest of its lease.
        if self.is_cut_off()
            && let Some(lock) = self.lock.take()
        {
            lock.abandon();
        }
    }
}
