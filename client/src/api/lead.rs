//! [`Request::lead`]: one process works as the leader, and the other processes wait to take over.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::Poll;

use tenure_core::config::Wait;

use crate::api::lock::Held;
use crate::api::locks::Request;
use crate::error::Error;

impl Request {
    /// Runs `work` while this process is the leader. The other processes wait to take over.
    ///
    /// The leader is the process that holds the lock. Each process waits for the lock without a time limit and then runs `work`. When the
    /// work returns, the lock is released and the next process becomes the leader at once. If the lock is lost, the work is cancelled as in
    /// [`run`](Request::run), and this process waits for the lock again.
    ///
    /// When the future `stop` completes, this process stops waiting for the lock. `stop` does not cancel running work: this process remains
    /// the leader until the work returns. For a clean shutdown, make both `stop` and the work react to your shutdown signal.
    ///
    /// `work` gets a read-only view of the lock. Each period of leadership is called a term. The lock's [`fence`](Held::fence) increases
    /// with every term, so you can use it as the term number. To find the current leader, call [`Locks::inspect`](crate::Locks::inspect).
    ///
    /// ```
    /// # use tenure_client as tenure;
    /// use tokio::sync::watch;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
    /// # let locks = tenure_tokio::memory();
    /// let (shutdown_sender, shutdown) = watch::channel(false);
    /// # shutdown_sender.send_replace(true);
    /// let mut stop = shutdown.clone();
    /// let scheduler = locks.lock("scheduler").lead(stop.wait_for(|is_shutdown| *is_shutdown), |term| {
    ///     let shutdown = shutdown.clone();
    ///     async move {
    ///         println!("term {:?} begins", term.fence());
    ///         while !*shutdown.borrow() {
    ///             // ... start what is due ...
    ///         }
    ///     }
    /// });
    /// scheduler.await?;
    /// # Ok(()) }
    /// ```
    ///
    /// Returns the result of `work`, or `None` if `stop` completes while `lead` is waiting for the lock. If the lock is lost before `work`
    /// finishes, `lead` discards any result and waits for the lock again.
    ///
    /// # Errors
    /// Returns errors that waiting cannot fix: [`Error::Denied`], [`Error::Misconfigured`], [`Error::Protocol`], [`Error::Closed`] and
    /// [`Error::Forked`]. With [`max_waiters`](Request::max_waiters), can also return [`Error::QueueFull`].
    ///
    /// # Cancellation
    /// Dropping the future drops the work and releases the lock. Tasks that the work has spawned keep running. To cancel them as well, keep
    /// them in a `JoinSet` inside the work.
    pub async fn lead<F, Fut>(
        self,
        stop: impl Future,
        mut work: F,
    ) -> Result<Option<Fut::Output>, Error>
    where
        F: FnMut(Held) -> Fut,
        Fut: Future,
    {
        let request = self.fenced().wait(Wait::Forever);
        let mut stop = pin!(stop);
        loop {
            let mut acquiring = request.clone().acquire();
            let acquired = poll_fn(|cx| match stop.as_mut().poll(cx) {
                Poll::Ready(_) => Poll::Ready(Ok(None)),
                Poll::Pending => Pin::new(&mut acquiring).poll(cx).map_ok(Some),
            });
            let lock = match acquired.await {
                Ok(Some(lock)) => lock,
                Ok(None) => return Ok(None),
                // Even with `Wait::Forever`, a request fails if too many of its attempts get no reply. `lead` must keep waiting, so start a
                // new request.
                Err(Error::Unavailable(_)) => continue,
                Err(error) => return Err(error),
            };
            let held = lock.held();
            // The `async` block delays the call of `work` until `run_until_lost` has checked that the lock is still held.
            let work_result = lock.run_until_lost(pin!(async { work(held).await })).await;
            if let Ok(result) = lock.release_after_work(work_result).await {
                return Ok(Some(result));
            }
        }
    }
}
