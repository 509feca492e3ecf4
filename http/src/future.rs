//! The future of a request, which continues after its client has left.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use http::Response;

use crate::body::ResponseBody;
use crate::guard::OuterLocks;
use crate::spawn::Spawner;

/// The future of [`LockService`](crate::LockService) and
/// [`IdempotencyService`](crate::IdempotencyService).
///
/// If it is dropped after a handler has started under a lock, that handler finishes in another
/// task.
pub struct ResponseFuture<R: 'static, E: 'static> {
    /// `None` while it is polled, and so after it has completed or panicked.
    request: Option<RequestFuture<R, E>>,
    /// Whether the handler has started under a lock.
    started: Arc<AtomicBool>,
    /// Set once that handler has had to wait.
    spawner: Option<Spawner>,
    /// After the loss of one of these locks, the request has nothing left to do.
    needs: OuterLocks,
}

type RequestFuture<R, E> =
    Pin<Box<dyn Future<Output = Result<Response<ResponseBody<R>>, E>> + Send>>;

impl<R, E> ResponseFuture<R, E> {
    pub(crate) fn new(
        request: RequestFuture<R, E>,
        started: Arc<AtomicBool>,
        needs: OuterLocks,
    ) -> ResponseFuture<R, E> {
        ResponseFuture {
            request: Some(request),
            started,
            spawner: None,
            needs,
        }
    }
}

impl<R, E> Future for ResponseFuture<R, E> {
    type Output = Result<Response<ResponseBody<R>>, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut request = self.request.take().expect("polled after completion");
        let response = request.as_mut().poll(cx);
        if response.is_pending() {
            self.request = Some(request);
            if self.started.load(Ordering::Relaxed) {
                self.spawner.get_or_insert_with(Spawner::current);
            }
        }
        response
    }
}

impl<R, E> Drop for ResponseFuture<R, E> {
    fn drop(&mut self) {
        if let (Some(request), Some(spawner)) = (self.request.take(), self.spawner.take()) {
            // An outer layer that cancels its handler relies on the end of this one.
            if self.needs.are_held() {
                spawner.spawn(async move { drop(request.await) });
            }
        }
    }
}

impl<R, E> fmt::Debug for ResponseFuture<R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResponseFuture").finish_non_exhaustive()
    }
}
