//! The guard of a lock.

use core::time::Duration;

use embassy_futures::select::select;
use tenure_core::leases::LeaseId;

use crate::locks::{Progress, timer};
use crate::{Cause, Error, Locks};

/// A lock that was acquired. It is renewed until it is released, dropped or lost.
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct Lock<'a> {
    locks: &'a Locks,
    id: LeaseId,
    fence: Option<u64>,
    /// Whether the caller has got this guard, and so may have worked under it.
    is_handed_out: bool,
}

impl<'a> Lock<'a> {
    /// Waits for the result of a new request.
    pub(crate) async fn granted(locks: &'a Locks, id: LeaseId) -> Result<Lock<'a>, Error> {
        locks.requests.borrow_mut().push((id, Progress::default()));
        // The guard exists already, so that dropping this future ends the request.
        let mut lock = Lock {
            locks,
            id,
            fence: None,
            is_handed_out: false,
        };
        lock.fence = locks.wait_for(|| locks.progress(id)?.grant.take()).await?;
        lock.is_handed_out = true;
        Ok(lock)
    }

    /// Returns the fencing token, if the request was [fenced](crate::Request::fenced).
    pub fn fence(&self) -> Option<u64> {
        self.fence
    }

    /// Returns whether the lock is held now. Check this before each action that needs the lock.
    pub fn is_held(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// Returns how long the lock stays valid without another renewal. Zero after a loss.
    pub fn remaining(&self) -> Duration {
        let mut driver = self.locks.driver.borrow_mut();
        let now = driver.now();
        let lease = driver.leases().lease(self.id);
        let end = lease.and_then(|lease| lease.valid_until());
        end.unwrap_or(now).saturating_since(now)
    }

    /// Waits until the lock is lost. Stop the work then, and drop the guard.
    pub async fn lost(&self) -> Cause {
        self.no_longer_held().await;
        // This reports an expiry even if `drive` does not run.
        self.locks.take_steps();
        self.locks.pipe().task.wake_by_ref();
        self.locks.wait_for(|| self.end()?.err()).await
    }

    /// Releases the lock, and returns whether the server has confirmed this in time. If not, the
    /// client keeps trying until the lease has ended.
    ///
    /// # Errors
    /// [`Error::Lost`] if the lock was lost before.
    pub async fn release(self) -> Result<bool, Error> {
        self.locks.wake_driver().release(self.id);
        let end = self.locks.wait_for(|| self.end()).await;
        end.map_err(Error::Lost)
    }

    /// Ends as soon as the lock is not held, which can be before the cause is known.
    pub(crate) async fn no_longer_held(&self) {
        while self.is_held() {
            let ended = self.locks.wait_for(|| (!self.is_held()).then_some(()));
            select(ended, timer(self.remaining())).await;
        }
    }

    fn end(&self) -> Option<Result<bool, Cause>> {
        self.locks.progress(self.id)?.end
    }
}

impl Drop for Lock<'_> {
    fn drop(&mut self) {
        let locks = self.locks;
        let id = self.id;
        locks.requests.borrow_mut().retain(|entry| entry.0 != id);
        if self.is_handed_out {
            locks.wake_driver().release(id);
        } else {
            locks.wake_driver().cancel(id);
        }
    }
}
