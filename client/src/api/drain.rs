//! [`Locks::drain`]: a shutdown that lets the holders finish.

use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use crate::api::locks::{Locks, Timeout};
use crate::state::handle::Handle;

/// How long a drain waits for the releases if the holders have used up its limit.
const MIN_RELEASE_TIME: Duration = Duration::from_secs(1);

/// The result of [`Locks::drain`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Drained {
    /// Whether every holder finished within the limit. If `false`, some work was cancelled: at that
    /// limit, at its own time limit, by a `close` or a shorter drain, because its lock was lost, or
    /// because it was work of [`once`](crate::Request::once) whose caller was dropped, as in a
    /// leader. A result of `once` that still waited for the store at the limit counts as such work.
    pub finished: bool,
    /// Whether all locks were released. If `false`, some may stay taken until their leases expire.
    pub released: bool,
    /// Whether every result of [`once`](crate::Request::once) that the drain has waited for was
    /// stored. If `false`, finished work may run again.
    pub stored: bool,
}

impl Locks {
    /// Shuts down this client and all its clones, and gives the holders up to `limit` to finish.
    ///
    /// - New and waiting requests fail with [`Error::Closed`](crate::Error::Closed), and so does
    ///   [`health`](Locks::health).
    /// - The work of `run`, `once`, the attributes and the HTTP layers can still request locks.
    ///   Other code needs [`while_draining`](crate::LockOptions::while_draining) for that.
    /// - A result of `once` that is not stored yet counts as a holder.
    /// - [Leaders](crate::Request::lead) step down.
    /// - All other locks are renewed as usual.
    ///
    /// When the last guard has ended, or at the limit, the client [closes](Locks::close). It waits
    /// for the releases until the limit, but for at least 1 s, or until their leases have expired.
    ///
    /// The drain begins as soon as you call this method. If you drop the future, the client keeps
    /// refusing requests, but does not close.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() {
    /// # let locks = tenure_tokio::memory();
    /// if !locks.drain(std::time::Duration::from_secs(25)).await.finished {
    ///     eprintln!("some work was cancelled");
    /// }
    /// # }
    /// ```
    pub fn drain(&self, limit: Duration) -> impl Future<Output = Drained> + Send + use<> {
        // This part runs at the call, so the drain begins even if nobody polls the future.
        let connections = self.handle.connections();
        connections
            .flat_map(|handle| handle.ops())
            .for_each(|ops| ops.drain());
        let locks = self.clone();
        let deadline = self.now() + limit;
        let mut timeouts = Vec::from_iter(
            self.handle
                .connections()
                .map(|handle| Timeout::new(handle, limit)),
        );

        async move {
            let result =
                |handle: &Arc<Handle>| handle.ops().map_or(Some(true), |ops| ops.drain_result());
            let backlog = &locks.handle.client.backlog;
            let finished = poll_fn(|cx| {
                // The end of a guard wakes the timeout of its connection, so poll all of them
                // first.
                let polled = timeouts.iter_mut().map(|timeout| timeout.poll(cx));
                let is_late = polled.filter(Poll::is_ready).count() > 0;
                let mut connections = locks.handle.connections();
                let finished =
                    connections.try_fold(true, |all, handle| Some(all & result(handle)?));
                let has_late_writes = backlog.late_writes.load(Ordering::SeqCst) > 0;
                match finished {
                    Some(finished) if !has_late_writes => Poll::Ready(finished),
                    _ if is_late => Poll::Ready(false),
                    _ => Poll::Pending,
                }
            });
            let finished = finished.await && !backlog.has_cut_off_work.load(Ordering::SeqCst);

            // The releases get some time even if the holders have used up the limit.
            let time_left = deadline.saturating_since(locks.now());
            let released = locks.close_within(time_left.max(MIN_RELEASE_TIME)).await;
            let stored = backlog.unstored_results.load(Ordering::SeqCst) == 0;
            Drained {
                finished,
                released,
                stored,
            }
        }
    }
}
