//! The internal interface between [`Locks`](crate::Locks) and every store.
//!
//! The interface is not async. [`Locks`](crate::Locks) and its guards call a [`Store`], and the store writes the result into a
//! [`LockState`] or a [`PendingQuery`]. The future that the caller polls waits for this result.
//!
//! To add a store, implement [`Engine`](crate::engine::Engine) instead. This module may change before version 1.0.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use tenure_core::queries::{Answer, Query, QueryId};
use tenure_core::time::Tick;

pub use crate::lock_state::{LockState, Transition};

use crate::debug::opaque_debug;
use crate::error::Error;
use crate::options::LockOptions;
use crate::token::OwnerToken;
use crate::watchers;

/// One client's interface to a store. It manages all locks of the client.
///
/// Every method can be called from any thread, even outside a runtime. A method can block only if
/// [`Runtime::may_block`](crate::runtime::Runtime::may_block) returns `true` or the driver has ended.
pub trait Store: Send + Sync + 'static {
    /// Returns [`Error::Forked`] if this is a forked process, in which the client must not be used.
    fn error_if_forked(&self) -> Option<Error> {
        None
    }

    /// Returns the separate store for locks that replicas must confirm, if there is one. All operations on such a lock must use that store.
    fn store_for_replicated_locks(&self) -> Option<Arc<dyn Store>> {
        None
    }

    /// Requests the lock that is named in `lock_state`. The store writes the result into `lock_state`.
    fn acquire(&self, options: &LockOptions, lock_state: &Arc<LockState>);

    /// Lets a waiting future read its reply directly from the connection, without the driver. `is_waiting_for_reply` returns whether the
    /// future is still waiting for the reply.
    ///
    /// Returns whether the calling future is now waiting on the socket. If `true`, the future is woken when data arrives, and must call
    /// this method again. If `false`, the future gets its result from the [`LockState`].
    ///
    /// # Errors
    /// Returns [`Error::Forked`] in a forked process. The caller must then not use the [`LockState`], because locking its mutex could block
    /// forever.
    fn try_read_own_reply(
        &self,
        is_waiting_for_reply: &dyn Fn() -> bool,
        cx: &mut Context<'_>,
    ) -> Result<bool, Error> {
        let _ = (is_waiting_for_reply, cx);
        self.error_if_forked().map_or(Ok(false), Err)
    }

    /// Sends all queued commands now, without waiting for the driver. An unfinished `release` future calls this when it is dropped, because
    /// the process could exit right after the drop.
    fn flush(&self) {}

    /// Ends a request or releases a lock.
    ///
    /// # Errors
    /// Returns [`Error::Forked`] in a forked process, and leaves the lock unchanged.
    fn end(&self, lock_state: &Arc<LockState>, end_action: EndAction) -> Result<(), Error>;

    /// Returns the token of a lock. Returns `None` if the lock is not held, or if its token changes with every renewal.
    fn token(&self, lock_state: &Arc<LockState>) -> Option<OwnerToken>;

    /// Renews the lock as soon as possible. The store writes the result into `lock_state`.
    fn renew(&self, lock_state: &Arc<LockState>);

    /// Starts a query, such as `inspect` or `list`. The store writes the result into `pending`.
    fn start_query(&self, query: &Query<'_>, pending: &Arc<PendingQuery>);

    /// Cancels a query whose future was dropped.
    fn cancel_query(&self, pending: &PendingQuery);

    /// Returns the current time. In a forked process, returns [`Tick::MAX`], so that every lock appears expired.
    fn now(&self) -> Tick;

    /// Waits until the store is connected, or the first attempt to connect has failed. `watcher_id` identifies the waiting future from one
    /// poll to the next.
    fn poll_ready(
        &self,
        watcher_id: &mut Option<u32>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Error>>;

    /// Closes the client: new and waiting requests fail, and locks that are held are reported as lost.
    fn close(&self);

    /// Waits until all locks are released or have expired, and then returns `true`. Returns `false` if the driver exits before that
    /// happens. Call this after [`close`](Store::close). `watcher_id` identifies the waiting future from one poll to the next.
    fn poll_closed(&self, watcher_id: &mut Option<u32>, cx: &mut Context<'_>) -> Poll<bool>;

    /// Waits until `deadline`. Returns early if the driver stops, because the driver runs the timer. `watcher_id` lets the store recognize
    /// the same future when it is polled again.
    fn poll_deadline(
        &self,
        deadline: Tick,
        watcher_id: &mut Option<u32>,
        cx: &mut Context<'_>,
    ) -> Poll<()>;

    /// Removes the waker of a future that was dropped.
    fn unwatch(&self, watcher_id: Option<u32>);
}

/// How a request or a lock ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EndAction {
    /// Release the lock, and write the result into its [`LockState`].
    Release,
    /// Stop renewing the lock, and let its lease expire.
    Abandon,
    /// The guard was dropped: release the lock. Nobody waits for the result.
    Drop,
    /// The request's future was dropped: cancel the request. If the lock was already granted, release it. The minimum hold time does not
    /// apply, because the caller never used the lock.
    Cancel,
}

/// A query in progress. The store writes the result here, and the caller's future waits for it.
#[derive(Default)]
pub struct PendingQuery(Mutex<QueryState>);

/// The part of a query's state that is behind the mutex.
#[derive(Default)]
struct QueryState {
    id: Option<QueryId>,
    result: Option<Result<Answer, Error>>,
    caller_waker: Option<Waker>,
}

impl PendingQuery {
    /// Sets the ID that the store has assigned to the query.
    pub fn set_id(&self, id: QueryId) {
        self.state().id = Some(id);
    }

    /// Returns the ID of the query, or `None` if the store has not accepted the query.
    pub fn id(&self) -> Option<QueryId> {
        self.state().id
    }

    /// Sets the result, and adds the waker of the caller to `wakers`. The store must unlock its mutex before it calls the wakers.
    pub fn set_result(&self, result: Result<Answer, Error>, wakers: &mut Vec<Waker>) {
        let mut state = self.state();
        state.result = Some(result);
        wakers.extend(state.caller_waker.take());
    }

    pub(crate) fn poll(&self, cx: &mut Context<'_>) -> Poll<Result<Answer, Error>> {
        let _dropped_after_unlock;
        let mut state = self.state();
        match state.result.take() {
            Some(result) => Poll::Ready(result),
            None => {
                _dropped_after_unlock = watchers::replace_waker(&mut state.caller_waker, cx);
                Poll::Pending
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, QueryState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

opaque_debug! { PendingQuery }
