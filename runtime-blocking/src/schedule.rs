//! Scheduled jobs: `BlockingRequest::schedule`.

use std::fmt::Display;

use tenure_client::Error;
use tenure_client::internal::{FailedRun, Scheduler};
use tenure_client::once::{Schedule, ScheduledRun};

use crate::lock::BlockingHeld;
use crate::locks::BlockingRequest;
use crate::once::run_claimed;
use crate::parker;

#[cfg(feature = "calendar")] // repeated, so that the reference of `tenure` shows it
impl BlockingRequest {
    /// Runs `work` on this thread on a schedule, until another thread
    /// [drains](crate::BlockingLocks::drain) the client. Call this in every replica: each period
    /// has one success. [`tenure_client::Request::schedule`] has the rules. Needs the feature
    /// `calendar`.
    ///
    /// A thread cannot be cancelled, so `work` has to check its lock, as in
    /// [`run`](BlockingRequest::run). Otherwise it can overlap with a retry after a loss.
    /// **Work that stops early must return `Err`,** as in [`once`](BlockingRequest::once).
    ///
    /// # Errors
    /// Same as [`tenure_client::Request::schedule`].
    pub fn schedule<E: Display>(
        self,
        schedule: impl Into<Schedule>,
        mut work: impl FnMut(BlockingHeld, ScheduledRun) -> Result<(), E>,
    ) -> Result<(), Error> {
        let (request, client) = self.into_parts();
        client.check_may_wait()?;
        let mut scheduler = Scheduler::new(request, schedule.into())?;
        while let Some((plan, lock, run)) = parker::wait(scheduler.next_run())? {
            let view = lock.held();
            let result = run_claimed(&client, &plan, lock, |held| {
                FailedRun::check(work(held, run), &view)
            });
            scheduler.end_run(result.unwrap_or_else(|error| Err(error.into())).err())?;
        }
        Ok(())
    }
}
