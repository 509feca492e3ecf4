//! Leader election: `BlockingRequest::lead`.

use std::fmt::Display;
use std::future::pending;
use std::pin::pin;
use std::time::{Duration, Instant};

use tenure_client::Error;
use tenure_client::internal::{as_work_of, end_term, leader_request, next_term};

use crate::lock::{BlockingHeld, BlockingLock};
use crate::locks::BlockingRequest;
use crate::parker;

/// How often a waiting thread calls `stop`.
const CHECK_STOP_EVERY: Duration = Duration::from_millis(100);

impl BlockingRequest {
    /// Runs `work` on this thread whenever this process is the leader. One process does the work,
    /// and the others wait to take over.
    ///
    /// The leader is the process that holds the lock. This method waits for the lock without a
    /// limit, runs `work`, and releases the lock when `work` returns, so that the next process
    /// becomes the leader at once.
    ///
    /// A thread cannot be cancelled. Therefore `work` must [check](tenure_client::Held::check) the
    /// lock before each step that must not overlap with the work of another leader, and return when
    /// the lock is lost. Then this process waits again to become the leader.
    ///
    /// While the thread waits, it calls `stop` ten times a second. If `stop` returns `true`, the
    /// method returns. To shut down a leader, let `work` read the same flag, finish, and return.
    /// The process remains the leader until then. When the client
    /// [drains](crate::BlockingLocks::drain), `work` sees its lock as lost, and this method returns
    /// `None`.
    ///
    /// The [`fence`](tenure_client::Held::fence) of the lock is the number of the leader's term. It
    /// is higher than that of all earlier terms. Any process can find out who the leader is with
    /// [`BlockingLocks::inspect`](crate::BlockingLocks::inspect).
    ///
    /// ```
    /// use std::sync::atomic::{AtomicBool, Ordering};
    ///
    /// # fn main() -> Result<(), tenure_blocking::Error> {
    /// # let locks = tenure_blocking::memory();
    /// let shutdown = AtomicBool::new(false);
    /// let is_over = || shutdown.load(Ordering::Relaxed);
    /// locks.request("scheduler").lead(is_over, |term| {
    ///     println!("term {:?} begins", term.fence());
    ///     while term.is_held() && !is_over() {
    ///         // ... start what is due ...
    /// #       shutdown.store(true, Ordering::Relaxed);
    ///     }
    ///     Ok::<_, tenure_blocking::Error>(())
    /// })?;
    /// # Ok(()) }
    /// ```
    ///
    /// Returns the result of `work`, or `None` if `stop` returned `true` first. If the lock was
    /// lost before `work` returned, its result is dropped, and this process waits again to become
    /// the leader.
    ///
    /// # Errors
    /// Same as [`tenure_client::Request::lead`].
    pub fn lead<T, E: From<Error> + Display>(
        self,
        stop: impl Fn() -> bool,
        mut work: impl FnMut(BlockingHeld) -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        let (request, client) = self.into_parts();
        client.check_may_wait()?;
        let request = leader_request(request)?;
        loop {
            let never = pin!(pending::<()>());
            let mut acquiring = pin!(next_term(&request, never));
            let lock = loop {
                if stop() {
                    return Ok(None);
                }
                let acquired =
                    parker::wait_until(acquiring.as_mut(), Instant::now() + CHECK_STOP_EVERY);
                match acquired.transpose()? {
                    None => {}
                    Some(Some(lock)) => break BlockingLock::new(lock, client.clone()),
                    Some(None) => return Ok(None),
                }
            };
            let result = as_work_of(&lock, || work(lock.held()));
            if let Ok(result) = end_term(&request, lock.finish(result)) {
                return result.map(Some);
            }
        }
    }
}
