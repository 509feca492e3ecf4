//! The future of a request, which can continue after its client has left.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use http::Response;

use crate::body::ResponseBody;
use crate::settings::SpawnFn;

/// The future of [`LockService`](crate::LockService) and
/// [`IdempotencyService`](crate::IdempotencyService).
///
/// Dropping it cancels the handler and then releases the lock, unless the layer is an
/// `IdempotencyLayer` or has [`finish_on_disconnect`](crate::LockLayer::finish_on_disconnect).
pub struct ResponseFuture<R: 'static, E: 'static> {
    /// `None` while it is polled, and so after it has completed or panicked.
    request: Option<RequestFuture<R, E>>,
    /// Whether the handler has started.
    started: Arc<AtomicBool>,
    spawn: Option<SpawnFn>,
}

type RequestFuture<R, E> =
    Pin<Box<dyn Future<Output = Result<Response<ResponseBody<R>>, E>> + Send>>;

impl<R, E> ResponseFuture<R, E> {
    pub(crate) fn new(
        request: RequestFuture<R, E>,
        started: Arc<AtomicBool>,
        spawn: Option<SpawnFn>,
    ) -> ResponseFuture<R, E> {
        ResponseFuture {
            request: Some(request),
            started,
            spawn,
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
        }
        response
    }
}

impl<R, E> Drop for ResponseFuture<R, E> {
    fn drop(&mut self) {
        let request = self.request.take();
        if !self.started.load(Ordering::Relaxed) {
            return;
        }
        if let (Some(request), Some(spawn)) = (request, &self.spawn) {
            spawn(Box::pin(async move { drop(request.await) }));
        }
    }
}

impl<R, E> fmt::Debug for ResponseFuture<R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResponseFuture").finish_non_exhaustive()
    }
}
