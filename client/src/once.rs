//! Work that runs once: one caller runs it, and all others get its stored result.
//!
//! **After a crash, the work runs again.** A process can die between the effect of its work and the storing of the result, and no lock can
//! close this gap. So [`Request::once`](crate::Request::once) promises one run if nothing fails, and at least one otherwise, each under
//! the lock. [`at_most_once`](crate::LockOptions::at_most_once) chooses the opposite risk. For exactly once, the effect and the
//! record have to be in one transaction: the modules `postgres` and `mysql` of `tenure` have that.
//!
//! ```
//! # use tenure_client as tenure;
//! use std::time::Duration;
//! use tenure::once::Origin;
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
//! # let locks = tenure_tokio::memory();
//! # async fn pay(order: u64) -> Result<String, tenure::Error> { Ok(format!("receipt {order}")) }
//! let day = Duration::from_secs(86_400);
//! let first = locks.once("order:42:pay", day, |_held| pay(42)).await?;
//! let second = locks.once("order:42:pay", day, |_held| pay(42)).await?;
//! assert_eq!((first.origin, second.origin), (Origin::Ran, Origin::Stored));
//! assert_eq!(first.value, second.value);
//! # Ok(()) }
//! ```

mod admission;
pub(crate) mod backlog;
pub(crate) mod history;
mod keep;
mod late;
pub(crate) mod outcome;
#[cfg(feature = "calendar")]
mod period;
mod plan;
mod record;
#[cfg(feature = "calendar")]
mod schedule;
#[cfg(feature = "calendar")]
pub(crate) mod scheduler;
#[cfg(feature = "calendar")]
pub(crate) mod span;
mod spawned;
mod stored;
#[cfg(feature = "calendar")]
pub(crate) mod timetable;
#[cfg(feature = "system")]
mod transaction;
mod value;
mod write;

use std::future::Future;

use tenure_core::queries::{Answer, ResultChange};

use crate::api::lock::Held;
use crate::api::locks::{Locks, Request};
use crate::api::queries::QueryFuture;
use crate::error::Error;
pub use history::Jobs;
#[doc(hidden)]
pub use history::runs::Attempts;
pub use history::runs::{History, JobRun};
pub use keep::Keep;
pub use outcome::{NoResult, Once, Origin, PeriodMismatch};
#[cfg(feature = "calendar")]
pub use period::Period;
#[doc(hidden)]
pub use plan::{Claim, Plan};
#[doc(hidden)]
pub use record::Record;
pub use record::{LastRun, MAX_RESULT_SIZE};
#[cfg(feature = "calendar")]
pub use schedule::{Schedule, ScheduledRun};
pub use spawned::Spawning;
#[doc(hidden)]
pub use stored::NO_TABLE;
use stored::{check_store, default_without_table};
#[cfg(feature = "system")]
#[doc(hidden)]
pub use transaction::InTransaction;
#[cfg(feature = "serde")]
pub use value::Json;
pub use value::Value;

impl Locks {
    /// Runs `work` unless it has already succeeded under this name, and returns its result. See [`Request::once`].
    ///
    /// # Errors
    /// See [`Request::once`].
    pub async fn once<T: Value, E: From<Error>, Fut>(
        &self,
        name: impl AsRef<[u8]>,
        keep: impl Into<Keep>,
        work: impl FnOnce(Held) -> Fut,
    ) -> Result<Once<T>, E>
    where
        Fut: Future<Output = Result<T, E>>,
    {
        self.lock(name).once(keep, work).await
    }

    /// Returns who last ran the work of [`once`](Request::once) under this name, and when, but not its result. Returns `None` if the store
    /// has no record.
    ///
    /// # Errors
    /// Returns the errors of [`inspect`](Locks::inspect), and [`Error::Misconfigured`] if the store cannot keep results.
    pub async fn last_run(&self, name: impl AsRef<[u8]>) -> Result<Option<LastRun>, Error> {
        check_store(self.capabilities.once)?;
        let record = plan::read(&self.handle, name.as_ref()).await;
        let record = record.or_else(default_without_table)?;
        Ok(record.map(|record| record.run))
    }

    /// Removes the record of [`once`](Request::once) under this name, so that the work runs again. Returns whether there was one. Work
    /// that is running continues, but with [`at_most_once`](crate::LockOptions::at_most_once) it loses the record of its start.
    ///
    /// Without `at_most_once`, a process that is cut off with a result can still store it when it is back, for up to 15 minutes.
    ///
    /// # Errors
    /// Returns the errors of [`force_release`](Locks::force_release), and [`Error::Misconfigured`] if the store cannot keep results.
    pub async fn forget(&self, name: impl AsRef<[u8]>) -> Result<bool, Error> {
        check_store(self.capabilities.once)?;
        let answer = QueryFuture::result(&self.handle, name.as_ref(), Some(ResultChange::forget()));
        let was_stored = answer.await.map(|it| it == Answer::ResultChanged(true));
        was_stored.or_else(default_without_table)
    }
}

impl Request {
    /// Runs `work` under this lock, unless it has already succeeded. Stores its result for `keep`, and returns it to every caller.
    ///
    /// A stored result takes one round trip. While the work runs, other callers wait for its result, for as long as
    /// [`wait`](Request::wait) allows. If the work returns an error, is cancelled or dies with its process, nothing is stored, and one
    /// waiter runs it [again](self). To remember a refusal, return it inside `Ok`.
    ///
    /// Choose `keep` longer than any client or queue may retry. For a job that runs every day or hour, pass a `Period` (feature
    /// `calendar`).
    ///
    /// The work holds the lock of this name, as in [`run`](Request::run), so it must not request that lock itself. A stored result does
    /// not keep the lock taken.
    ///
    /// # Errors
    /// Returns the error of the work, the errors of [`acquire`](Request::acquire), [`Error::Lost`] if the work was cancelled, and
    /// [`Error::NoResult`]. Returns [`Error::Misconfigured`] on session locks, and with `shared`, `limit` or `rotate_token`.
    ///
    /// # Cancellation
    /// Dropping the future drops the work and releases the lock, so the work runs again. A web server does that when its client leaves: use
    /// [`spawn_with`](Request::spawn_with) there. The client goes on writing the result of finished
    /// work, also after an outage that has outlasted the lease. [`drain`](Locks::drain) waits for that, but [`close`](Locks::close) does not.
    pub async fn once<T: Value, E: From<Error>, Fut>(
        self,
        keep: impl Into<Keep>,
        work: impl FnOnce(Held) -> Fut,
    ) -> Result<Once<T>, E>
    where
        Fut: Future<Output = Result<T, E>>,
    {
        let mut plan = Plan::new(self, keep.into())?;
        match plan.claim().await? {
            Claim::Done(record) => Ok(plan.replay(&record)?),
            Claim::Granted(lock) => plan.run(lock, work).await,
        }
    }
}
