//! The future of a request, which continues after its client has left.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::Response;

use crate::body::ResponseBody;
use crate::spawn::Spawner;

/// What a layer knows of one request.
pub(crate) trait Progress: Send + Sync {
    /// Returns whether the request may have to continue without its client.
    fn may_continue(&self) -> bool;

    /// Called if the client has left. Spawns the rest of the request, or drops it.
    fn adopt(&self, rest: Rest, spawner: Spawner);
}

/// The rest of a request, which drops its response.
pub(crate) type Rest = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The future of [`LockService`](crate::LockService) and
/// [`IdempotencyService`](crate::IdempotencyService).
///
/// If it is dropped after a handler has started under a lock, that handler finishes in another
/// task.
pub struct ResponseFuture<R: 'static, E: 'static> {
    /// `None` while it is polled, and so after it has completed or panicked.
    request: Option<RequestFuture<R, E>>,
    progress: Arc<dyn Progress>,
    /// Set once a request that may continue has had to wait.
    spawner: Option<Spawner>,
}

type RequestFuture<R, E> =
    Pin<Box<dyn Future<Output = Result<Response<ResponseBody<R>>, E>> + Send>>;

impl<R, E> ResponseFuture<R, E> {
    pub(crate) fn new(
        request: RequestFuture<R, E>,
        progress: Arc<dyn Progress>,
    ) -> ResponseFuture<R, E> {
        ResponseFuture {
            request: Some(request),
            progress,
            spawner: None,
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
            if self.progress.may_continue() {
                self.spawner.get_or_insert_with(Spawner::current);
            }
        }
        response
    }
}

impl<R, E> Drop for ResponseFuture<R, E> {
    fn drop(&mut self) {
        if let (Some(request), Some(spawner)) = (self.request.take(), self.spawner.take()) {
            let rest = Box::pin(async move { drop(request.await) });
            self.progress.adopt(rest, spawner);
        }
    }
}

impl<R, E> fmt::Debug for ResponseFuture<R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResponseFuture").finish_non_exhaustive()
    }
}
