//! The methods of [`Locks`] and [`Request`] for work that runs once.

use std::future::Future;

use tenure_core::queries::{Answer, ResultChange};

use super::plan::{self, Claim, Plan, replay};
use crate::api::lock::Held;
use crate::api::locks::{Locks, Request};
use crate::api::queries::QueryFuture;
use crate::types::error::Error;
use crate::types::outcome::Once;
use crate::work::results::keep::Keep;
use crate::work::results::record::LastRun;
use crate::work::results::stored::{check_store, default_without_table};
use crate::work::results::value::Value;

impl Locks {
    /// Runs `work` unless it has already succeeded under this name, and returns its result. See
    /// [`Request::once`].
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

    /// Returns who last ran the work of [`once`](Request::once) under this name, and when, but not
    /// its result. Returns `None` if the store has no record.
    ///
    /// # Errors
    /// Returns the errors of [`inspect`](Locks::inspect), and [`Error::Misconfigured`] if the store
    /// cannot keep results.
    pub async fn last_run(&self, name: impl AsRef<[u8]>) -> Result<Option<LastRun>, Error> {
        check_store(self.capabilities.once)?;
        let record = plan::read(&self.handle, name.as_ref()).await;
        let record = record.or_else(default_without_table)?;
        Ok(record.map(|record| record.run))
    }

    /// Removes the record of [`once`](Request::once) under this name, so that the work runs again.
    /// Returns whether there was one. Work that is running continues, but with
    /// [`at_most_once`](crate::LockOptions::at_most_once) it loses the record of its start.
    ///
    /// Without `at_most_once`, a process that is cut off with a result can still store it when it
    /// is back, for up to 15 minutes.
    ///
    /// # Errors
    /// Returns the errors of [`force_release`](Locks::force_release), and [`Error::Misconfigured`]
    /// if the store cannot keep results.
    pub async fn forget(&self, name: impl AsRef<[u8]>) -> Result<bool, Error> {
        check_store(self.capabilities.once)?;
        let answer = QueryFuture::result(&self.handle, name.as_ref(), Some(ResultChange::forget()));
        let was_stored = answer.await.map(|it| it == Answer::ResultChanged(true));
        was_stored.or_else(default_without_table)
    }
}

impl Request {
    /// Runs `work` under this lock, unless it has already succeeded. Stores its result for `keep`,
    /// and returns it to every caller.
    ///
    /// A stored result takes one round trip. While the work runs, other callers wait for its
    /// result, for as long as [`wait`](Request::wait) allows. If the work returns an error, is
    /// cancelled or dies with its process, nothing is stored, and one waiter runs it
    /// [again](crate::once). To remember a refusal, return it inside `Ok`. With `at_most_once`, the
    /// start is recorded too, and work that began but did not end is not run again.
    ///
    /// Choose `keep` longer than any client or queue may retry. For a job that runs every day or
    /// hour, pass a `Period` (feature `calendar`). A duration counts from the end of the work, or
    /// from its start if work with `at_most_once` is interrupted.
    ///
    /// The work holds the lock of this name, as in [`run`](Request::run), so it must not request
    /// that lock itself. A stored result does not keep the lock taken.
    ///
    /// An `Ok` is stored even if a time limit or a drain has told the work to stop, so work that
    /// stops early must return `Err`. An `Ok` after any other loss of this lock is not stored.
    /// Results never appear in `list`, `inspect` or logs.
    ///
    /// # Other locks in the work
    /// With `at_most_once`, an `Err` counts as an interruption if the work was told that any lock
    /// was lost, or has reached its time limit, during this call. It can be told by `run`, `once`,
    /// an attribute, a layer, `keep_for`, `check`, `is_held`, `lost` or `release`. Dropping the
    /// guard of a lost lock counts too.
    ///
    /// - A loss before the effect is an interruption too. So put a harmless first step that has its
    ///   own `time_limit` before `once`.
    /// - Tenure cannot see a lock or a check in a task or thread that you have spawned yourself,
    ///   except under `keep_for`. It also cannot see that an `on_lost` callback has stopped the
    ///   work. In both cases, call `check` before the work returns its error.
    /// - A loss from before this call gives an ordinary error. So check an outer lock before `once`
    ///   too, and end a loop at its loss.
    /// - In a batch, calls can still be waiting when the outer lock is lost. A `check` as their
    ///   first step leaves each of them interrupted. Begin with
    ///   `if outer.remaining().is_zero() { return Err(..) }` instead. After the effect, use only
    ///   `check`.
    ///
    /// # Errors
    /// Returns the error of the work, the errors of [`acquire`](Request::acquire), [`Error::Lost`]
    /// if the work was cancelled, and [`Error::NoResult`]. Returns [`Error::Misconfigured`] on
    /// session locks, and with `shared`, `limit` or `rotate_token`.
    ///
    /// # Cancellation
    /// Dropping the future drops the work and releases the lock, so the work runs again. A web
    /// server does that when its client leaves: use [`spawn_with`](Request::spawn_with) there. The
    /// client goes on writing the result of finished work, also after an outage that was longer
    /// than the lease. [`drain`](Locks::drain) waits for that, but [`close`](Locks::close) does
    /// not.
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
            Claim::Done(record) => Ok(replay(&plan, &record)?),
            Claim::Granted(lock) => plan.run(lock, work).await,
        }
    }
}
