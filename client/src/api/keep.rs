//! [`Held::keep_for`]: blocking work that keeps its lock.

use crate::api::lock::Held;
use crate::api::work_scope::as_work_of;
use crate::state::losses::LossWatch;
use crate::types::error::Error;
use crate::types::misuse::NotAFuture;

impl Held {
    /// Wraps blocking work, so that the lock stays held until the work has returned. Pass the
    /// result to `spawn_blocking`, a thread or a pool.
    ///
    /// A thread cannot be cancelled. Without this method, it would continue without the lock if the
    /// future that waits for it is dropped. With it, the lock is renewed and its release is
    /// postponed until the returned closure has run or is dropped.
    ///
    /// The lock can still be lost, or reach its [time limit](crate::LockOptions::time_limit), and a
    /// leader can step down. The lock then protects the work only for the rest of its lease, so
    /// long work should [`check`](Held::check) it between its steps.
    ///
    /// If the runtime ends, as when `main` returns, `check` fails, but a thread renews the lock until
    /// the work has returned, even if it hangs. That thread cannot reconnect to Redis. Closing the
    /// client ends the renewals, also at the limit of a [`drain`](crate::Locks::drain).
    ///
    /// For async work, move the guard into the task instead.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = tenure_tokio::memory();
    /// # fn render() -> u32 { 3 }
    /// let lock = locks.acquire("report").await?;
    /// let pages = tokio::task::spawn_blocking(lock.keep_for(|_held| render())).await??;
    /// # assert_eq!(pages, 3);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If the lock is not held when the closure is called, the work does not start, and the closure
    /// returns the error of [`check`](Held::check). If the lock is lost while the work runs, it
    /// returns [`Error::FinishedAfterLoss`].
    pub fn keep_for<T, F, M>(&self, work: F) -> impl FnOnce() -> Result<T, Error> + use<T, F, M>
    where
        F: FnOnce(&Held) -> T,
        T: NotAFuture<M>, // For async work, move the guard into the task.
    {
        // The work is first, so that what it owns is dropped under the lock even if it never runs.
        let work_and_keeper = (work, Keeper::new(self));
        let run = move || {
            let whole = work_and_keeper;
            let held = &whole.1.0;
            held.check()?;
            let result = as_work_of(held, || (whole.0)(held));
            held.loss()
                .map_or(Ok(result), |lost| Err(Error::FinishedAfterLoss(lost)))
        };

        // On whichever thread it runs, this is a part of the caller's work (rule S26).
        let watch = LossWatch::current();
        move || match watch {
            Some(watch) => watch.around(run),
            None => run(),
        }
    }
}

/// Keeps a lock until it is dropped.
pub(crate) struct Keeper(Held);

impl Keeper {
    pub(crate) fn new(held: &Held) -> Keeper {
        // A forked process must not use the state of the lock.
        if held.handle.ops().is_ok() {
            held.lock_state.keep();
        }
        Keeper(held.clone())
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        let Held { handle, lock_state } = &self.0;
        if let Some(end_action) = handle.ops().ok().and_then(|_| lock_state.stop_keeping()) {
            handle.end(lock_state, end_action);
        }
    }
}
