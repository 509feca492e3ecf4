//! [`RequestAll::run`]: runs work under several locks.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use crate::api::lock::{Held, Lock};
use crate::api::lock_set::{LockSet, RequestAll};
use crate::api::run::{RunError, flatten_outcome};
use crate::api::work_scope::WorkScope;
use crate::types::error::{Error, Lost};
use crate::types::misuse::NotAFuture;

impl RequestAll {
    /// Acquires all locks, runs `work`, and releases them. Cancels the work if any of them is lost.
    ///
    /// `work` gets a read-only view of each lock, sorted by name. Everything else is as in
    /// [`Request::run`](crate::Request::run).
    ///
    /// ```
    /// # use tenure_client as tenure;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
    /// # let locks = tenure_tokio::memory();
    /// # async fn transfer() {}
    /// locks.lock_all(["account:7", "account:3"]).run(|_held| transfer()).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`Request::run`](crate::Request::run).
    pub async fn run<F, Fut, M>(self, work: F) -> Result<Fut::Output, RunError<Fut::Output>>
    where
        F: FnOnce(Vec<Held>) -> Fut,
        Fut: Future,
        Fut::Output: NotAFuture<M>, // Await the future inside the work.
    {
        let locks = self.acquire().await.map_err(RunError::NotStarted)?;
        locks.run(work).await
    }

    /// Like [`run`](RequestAll::run), for work that returns a `Result`.
    ///
    /// # Errors
    /// See [`Request::run_fallible`](crate::Request::run_fallible).
    pub async fn run_fallible<T, E: From<Error>, Fut, M>(
        self,
        work: impl FnOnce(Vec<Held>) -> Fut,
    ) -> Result<T, E>
    where
        Fut: Future<Output = Result<T, E>>,
        T: NotAFuture<M>, // Await the future inside the work.
    {
        flatten_outcome(self.run(work).await)
    }

    /// Makes one attempt for each lock, and runs `work` as in
    /// [`run_fallible`](RequestAll::run_fallible). If any lock is taken, returns `None` at once.
    ///
    /// # Errors
    /// See [`Request::run_fallible`](crate::Request::run_fallible).
    pub async fn run_or_skip<T, E: From<Error>, Fut, M>(
        self,
        work: impl FnOnce(Vec<Held>) -> Fut,
    ) -> Result<Option<T>, E>
    where
        Fut: Future<Output = Result<T, E>>,
        T: NotAFuture<M>, // Await the future inside the work.
    {
        match self.try_acquire().await {
            Ok(locks) => flatten_outcome(locks.run(work).await).map(Some),
            Err(Error::Taken { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

impl LockSet {
    async fn run<F, Fut>(self, work: F) -> Result<Fut::Output, RunError<Fut::Output>>
    where
        F: FnOnce(Vec<Held>) -> Fut,
        Fut: Future,
    {
        let held = self.locks().iter().map(Lock::held).collect();
        // The work is dropped at the end of this statement, before the locks are released.
        let result = self.run_until_lost(pin!(async { work(held).await })).await;
        match result {
            Ok(result) => finish_all(self, result).await,
            Err(lost) => {
                self.release_within_timeout().await;
                Err(RunError::Interrupted(lost))
            }
        }
    }

    async fn run_until_lost<F: Future>(&self, mut work: Pin<&mut F>) -> Result<F::Output, Lost> {
        let Some(first) = self.locks().first() else {
            return Ok(work.await);
        };
        let mut any_lost = pin!(self.lost());
        let mut waker: Option<Waker> = None;
        let find_loss = |cx: &mut Context<'_>| {
            // Each lock keeps the waker until it is lost, so most polls need none of their mutexes.
            let is_watching = waker.as_ref().is_some_and(|it| it.will_wake(cx.waker()));
            if is_watching && self.loss().is_none() {
                return None;
            }
            waker = Some(cx.waker().clone());
            match any_lost.as_mut().poll(cx) {
                Poll::Ready((_, lost)) => Some(lost),
                Poll::Pending => self.loss(),
            }
        };
        let scope = WorkScope::of_set(self.locks());
        let work = poll_fn(|cx| scope.clone().enter(|| work.as_mut().poll(cx)));
        first.run_until(pin!(work), find_loss).await
    }

    /// Reads the clock, so it finds a loss that the driver has not noticed yet.
    fn loss(&self) -> Option<Lost> {
        // This runs for each poll of the work, so it takes no mutex of a lock that is still valid.
        let now = self.locks().first()?.handle.now();
        let has_ended = |lock: &&Lock| lock.lock_state.valid_until().is_none_or(|end| end <= now);
        let mut ended = self.locks().iter().filter(has_ended);
        ended.find_map(|lock| lock.loss())
    }
}

/// Releases the locks after their work has finished.
///
/// # Errors
/// Returns [`RunError::FinishedAfterLoss`] if one of them was lost.
pub async fn finish_all<T>(locks: LockSet, result: T) -> Result<T, RunError<T>> {
    let loss = locks.loss();
    match locks.release_within_timeout().await.or(loss) {
        None => Ok(result),
        Some(lost) => Err(RunError::FinishedAfterLoss { result, lost }),
    }
}
