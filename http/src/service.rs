//! [`LockService`], which runs each request under its lock.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body::Body;
use tower_service::Service;

use crate::acquire::acquire;
use crate::body::ResponseBody;
use crate::future::ResponseFuture;
use crate::guard::{OuterLocks, ResponseGuard};
use crate::held::HeldLock;
use crate::refusal::refuse;
use crate::rejection::Rejection;
use crate::relay::BoxError;
use crate::settings::{HoldUntil, LayerSettings};

/// The service that a [`LockLayer`](crate::LockLayer) wraps around another service.
#[derive(Clone, Debug)]
pub struct LockService<S> {
    inner: S,
    settings: Arc<LayerSettings>,
}

impl<S> LockService<S> {
    pub(crate) fn new(inner: S, settings: Arc<LayerSettings>) -> LockService<S> {
        LockService { inner, settings }
    }
}

impl<S, B, R> Service<Request<B>> for LockService<S>
where
    S: Service<Request<B>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: 'static,
    B: Send + 'static,
    R: Body<Data = Bytes, Error: Into<BoxError>> + 'static,
{
    type Response = Response<ResponseBody<R>>;
    type Error = S::Error;
    type Future = ResponseFuture<R, S::Error>;

    /// Always ready. The inner service is polled only once the lock is held, so that waiting
    /// requests do not use its capacity.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let inner = self.inner.clone();
        let settings = Arc::clone(&self.settings);
        let started = Arc::new(AtomicBool::new(false));
        // If an outer layer already holds a lock for this request, that layer decides what happens
        // when the client leaves.
        let is_outermost = request.extensions().get::<OuterLocks>().is_none();
        let spawn = if is_outermost {
            settings.spawn.clone()
        } else {
            None
        };
        let response = respond(inner, settings, request, Arc::clone(&started));
        ResponseFuture::new(Box::pin(response), started, spawn)
    }
}

/// Acquires the lock and runs the inner service. `started` is set when the inner service starts.
async fn respond<S, B, R>(
    mut inner: S,
    settings: Arc<LayerSettings>,
    request: Request<B>,
    started: Arc<AtomicBool>,
) -> Result<Response<ResponseBody<R>>, S::Error>
where
    S: Service<Request<B>, Response = Response<R>>,
    R: Body,
{
    let (mut parts, body) = request.into_parts();
    let name = match settings.name.resolve(&mut parts) {
        Ok(name) => name,
        Err(error) => return Ok(refuse(&settings, &Rejection::no_name(&settings, error))),
    };

    // If an outer layer holds the same lock, the request would wait for itself.
    let outer = parts.extensions.get::<HeldLock>();
    if outer.is_some_and(|held| held.name() == name.as_bytes()) {
        return Ok(refuse(&settings, &Rejection::nested(&settings)));
    }
    let lock = match acquire(&settings, name).await {
        Ok(lock) => lock,
        Err(rejection) => return Ok(refuse(&settings, &rejection)),
    };

    // The handler and inner layers find the lock in the extensions.
    parts.extensions.insert(HeldLock::new(lock.held()));
    let method = parts.method.clone();
    let mut guard = ResponseGuard::new(lock, settings.hold_until);
    guard.announce(&mut parts.extensions);
    started.store(true, Ordering::Relaxed);

    // The handler is dropped at the end of this block, before the lock.
    let result = {
        let request = Request::from_parts(parts, body);
        let mut handler = pin!(async {
            poll_fn(|cx| inner.poll_ready(cx)).await?;
            inner.call(request).await
        });
        poll_fn(|cx| {
            let response = ready!(guard.poll_work(&mut [], cx, |cx| handler.as_mut().poll(cx)))?;
            // The handler may have blocked its thread for longer than the lease.
            Poll::Ready(guard.check().map(|()| response))
        })
        .await
    };

    match result {
        Ok(response) => {
            let response = response?;
            // A body that is never sent must not keep the lock.
            let keep = settings.hold_until == HoldUntil::Body && has_body(&method, &response);
            let guard = keep.then_some(guard);
            Ok(response.map(|body| ResponseBody::new(body, guard)))
        }
        Err(error) => {
            drop(guard);
            Ok(refuse(&settings, &Rejection::lost(&settings, error)))
        }
    }
}

/// Returns whether the server sends a body with this response. If not, it may keep the body without
/// ever polling it.
pub(crate) fn has_body<R: Body>(method: &Method, response: &Response<R>) -> bool {
    let status = response.status();
    let is_tunnel = *method == Method::CONNECT && status.is_success();
    let has_none = matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
        || status.is_informational()
        || *method == Method::HEAD;
    !is_tunnel && !has_none && !response.body().is_end_stream()
}
