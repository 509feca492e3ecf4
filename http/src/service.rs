//! [`LockService`], which runs each request under its lock.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use http_body::Body;
use tower_service::Service;

use crate::acquire::acquire;
use crate::body::ResponseBody;
use crate::discard::discard_known;
use crate::future::ResponseFuture;
use crate::guard::{HoldUntil, OuterLocks, ResponseGuard};
use crate::held::HeldLock;
use crate::rejection::Rejection;
use crate::relay::BoxError;
use crate::settings::LayerSettings;
use crate::trail::{Trail, refuse};
use crate::unattended::UnderLock;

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
        let progress = UnderLock::new(OuterLocks::of(request.extensions()));
        let shared = Arc::clone(&progress);
        let trail = Trail::enter(request.extensions());
        let response = Box::pin(async move {
            let trail = trail.as_ref();
            let response = respond(inner, &settings, request, trail, &progress).await;
            response.unwrap_or_else(|rejection| {
                Ok(refuse(&settings.refusals, trail, &rejection).map(ResponseBody::full))
            })
        });
        ResponseFuture::new(response, shared)
    }
}

/// Acquires the lock and runs the inner service.
async fn respond<S, B, R>(
    inner: S,
    settings: &LayerSettings,
    request: Request<B>,
    trail: Option<&Trail>,
    progress: &UnderLock,
) -> Result<Result<Response<ResponseBody<R>>, S::Error>, Rejection>
where
    S: Service<Request<B>, Response = Response<R>>,
    B: 'static,
    R: Body,
{
    let refusals = &settings.refusals;
    let (mut parts, body) = request.into_parts();
    let mut outer = OuterLocks::keep(&parts.extensions);
    let mut guard = match lock(settings, &mut parts, &outer).await {
        Ok(guard) => guard,
        Err(rejection) => {
            discard_known(&parts, body);
            return Err(rejection);
        }
    };

    // The handler and inner layers find the lock in the extensions.
    parts.extensions.insert(HeldLock::new(guard.lock().held()));
    guard.announce(&mut parts.extensions);
    if let Some(trail) = trail {
        trail.start(&mut parts.extensions);
    }
    let method = parts.method.clone();
    progress.start(&guard, &outer, settings.lock.pile());

    // The handler is dropped at the end of this block, before the lock.
    let result = {
        let mut handler = pin!(call(inner, Request::from_parts(parts, body)));
        poll_fn(|cx| {
            let response = ready!(guard.poll_work(&mut outer, cx, |cx| handler.as_mut().poll(cx)))?;
            // The handler may have blocked its thread for longer than the lease.
            Poll::Ready(guard.check().map(|()| response))
        })
        .await
    };
    let response = result.map_err(|error| Rejection::lost(refusals, error))?;

    Ok(response.map(|mut response| {
        let guard = match settings.hold_until {
            HoldUntil::Head => None,
            HoldUntil::Body if has_body(&method, &response) => Some(guard),
            // An outer middleware may still have to commit. But a server can keep a body that it
            // never sends, so the head has the lock.
            HoldUntil::Body => {
                guard.keep_in(response.extensions_mut());
                None
            }
        };
        response.map(|body| ResponseBody::new(body, guard))
    }))
}

/// Acquires the lock that a request names.
async fn lock(
    settings: &LayerSettings,
    parts: &mut Parts,
    outer: &[ResponseGuard],
) -> Result<ResponseGuard, Rejection> {
    let refusals = &settings.refusals;
    let names = settings.name.resolve(parts);
    let names = names.map_err(|error| Rejection::no_name(refusals, error))?;

    // If an outer layer holds the same lock, the request would wait for itself.
    let is_outer = |name: &String| outer.iter().any(|outer| outer.has_name(name));
    if is_outer(&names.canonical) || names.aliases.iter().any(is_outer) {
        return Err(Rejection::nested(refusals));
    }
    acquire(settings, names).await
}

pub(crate) async fn call<S: Service<T>, T>(
    mut inner: S,
    request: T,
) -> Result<S::Response, S::Error> {
    poll_fn(|cx| inner.poll_ready(cx)).await?;
    inner.call(request).await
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
