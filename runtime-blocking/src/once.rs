//! Work that runs once: `BlockingRequest::once`.

use std::sync::Arc;

use tenure_client::internal::{Claim, Plan, as_work_of, replay, watch_losses};
use tenure_client::once::{History, Jobs, Keep, LastRun, Once, Value};
use tenure_client::{Error, Lock};

use crate::client::SharedClient;
use crate::lock::BlockingHeld;
use crate::locks::{BlockingLocks, BlockingRequest};

impl BlockingLocks {
    /// Runs `work` unless it has already succeeded under this name, and returns its result. See
    /// [`BlockingRequest::once`].
    ///
    /// # Errors
    /// Same as [`BlockingRequest::once`].
    pub fn once<T: Value, E: From<Error>>(
        &self,
        name: impl AsRef<[u8]>,
        keep: impl Into<Keep>,
        work: impl FnOnce(BlockingHeld) -> Result<T, E>,
    ) -> Result<Once<T>, E> {
        self.request(name).once(keep, work)
    }

    /// Returns who last ran the work of `once` under this name, and when.
    ///
    /// # Errors
    /// Same as [`tenure_client::Locks::last_run`], and [`Error::Forked`].
    pub fn last_run(&self, name: impl AsRef<[u8]>) -> Result<Option<LastRun>, Error> {
        let (locks, client) = self.parts();
        client.check_may_wait()?;
        client.wait_for(locks.last_run(name))
    }

    /// Returns the last success and the last failure of a periodic job.
    ///
    /// # Errors
    /// Same as [`tenure_client::Locks::history`], and [`Error::Forked`].
    pub fn history(&self, name: impl AsRef<[u8]>) -> Result<History, Error> {
        let (locks, client) = self.parts();
        client.check_may_wait()?;
        client.wait_for_steps(locks.history(name))
    }

    /// Returns the names of the periodic jobs that have run lately.
    ///
    /// # Errors
    /// Same as [`tenure_client::Locks::jobs`], and [`Error::Forked`].
    pub fn jobs(&self) -> Result<Jobs, Error> {
        let (locks, client) = self.parts();
        client.check_may_wait()?;
        client.wait_for_steps(locks.jobs())
    }

    /// Removes the record of `once` under this name, so that the work runs again. Returns whether
    /// there was one.
    ///
    /// # Errors
    /// Same as [`tenure_client::Locks::forget`], and [`Error::Forked`].
    pub fn forget(&self, name: impl AsRef<[u8]>) -> Result<bool, Error> {
        let (locks, client) = self.parts();
        client.check_may_wait()?;
        client.wait_for(locks.forget(name))
    }
}

impl BlockingRequest {
    /// Runs `work` on this thread, unless it has already succeeded. Stores its result for `keep`,
    /// and returns it to every caller. [`tenure_client::once`] says what is promised after a crash.
    ///
    /// A thread cannot be cancelled, so `work` has to check its lock, as in
    /// [`run`](BlockingRequest::run).
    ///
    /// **Work that stops early must return `Err`,** as `held.check()?` does. After a time limit or
    /// a drain, an `Ok` is stored as a success. After a loss it is not: the caller gets the value
    /// with [`RanNotStored`](tenure_client::once::Origin::RanNotStored), and the work runs again or
    /// counts as interrupted.
    ///
    /// ```
    /// # fn main() -> Result<(), tenure_blocking::Error> {
    /// # let locks = tenure_blocking::memory();
    /// let day = std::time::Duration::from_secs(86_400);
    /// let pay = |receipt: u64| {
    ///     locks
    ///         .request("order:42:pay")
    ///         .once(day, |_held| Ok::<_, tenure::Error>(receipt))
    /// };
    /// assert_eq!((pay(1)?.value, pay(2)?.value), (1, 1));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Same as [`tenure_client::Request::once`], and [`Error::Forked`].
    pub fn once<T: Value, E: From<Error>>(
        self,
        keep: impl Into<Keep>,
        work: impl FnOnce(BlockingHeld) -> Result<T, E>,
    ) -> Result<Once<T>, E> {
        let (request, client) = self.into_parts();
        client.check_may_wait()?;
        let mut plan = Plan::new(request, keep.into())?;
        let lock = match client.wait_for_steps(plan.claim())? {
            Claim::Done(record) => return Ok(replay(&plan, &record)?),
            Claim::Granted(lock) => lock,
        };
        run_claimed(&client, &plan, lock, work)?
    }
}

/// Runs the work under the lock that its plan has claimed, and records how it has ended. The outer
/// error says why the work has not begun.
pub(crate) fn run_claimed<T: Value, E>(
    client: &Arc<SharedClient>,
    plan: &Plan,
    lock: Lock,
    work: impl FnOnce(BlockingHeld) -> Result<T, E>,
) -> Result<Result<Once<T>, E>, Error> {
    client.wait_for_steps(plan.announce(&lock));
    if let Err(error) = lock.check() {
        client.wait_for_steps(async {
            plan.withdraw(&lock).await;
            let _ = plan.announce_end(false, None).await;
            lock.release_unused();
        });
        return Err(error);
    }
    let held = BlockingHeld::new(lock.held(), client.clone());
    let result = watch_losses(plan, || as_work_of(&lock, || work(held)));
    Ok(client.wait_for_steps(plan.conclude(lock, result)))
}
