//! [`IdempotencyService`], which runs a request or replays its response.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use http::{Request, Response};
use http_body::Body;
use http_body_util::LengthLimitError;
use tenure_client::Error;
use tenure_client::internal::{Claim, Plan, Record};
use tenure_client::once::NoResult;
use tower_service::Service;

use super::fingerprint::Fingerprint;
use super::run::Run;
use super::{IdempotencyKey, IdempotencyLayer, key, stored};
use crate::acquire::{self, WaitingSlot};
use crate::body::{RequestBody, ResponseBody};
use crate::future::ResponseFuture;
use crate::guard::{OuterLocks, ResponseGuard};
use crate::held::HeldLock;
use crate::refusal::refuse;
use crate::rejection::{Rejection, RejectionReason};
use crate::relay::BoxError;
use crate::settings::HoldUntil;

/// The service that an [`IdempotencyLayer`] wraps around another service.
#[derive(Clone, Debug)]
pub struct IdempotencyService<S> {
    inner: S,
    layer: Arc<IdempotencyLayer>,
}

impl<S> IdempotencyService<S> {
    pub(super) fn new(inner: S, layer: Arc<IdempotencyLayer>) -> IdempotencyService<S> {
        IdempotencyService { inner, layer }
    }
}

impl<S, B, R> Service<Request<B>> for IdempotencyService<S>
where
    S: Service<Request<RequestBody<B>>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send + 'static,
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    R: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response<ResponseBody<R>>;
    type Error = S::Error;
    type Future = ResponseFuture<R, S::Error>;

    /// Always ready. The inner service is polled only if the handler has to run, so that replays do
    /// not use its capacity.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let inner = self.inner.clone();
        let layer = Arc::clone(&self.layer);
        let started = Arc::new(AtomicBool::new(false));
        let has_started = Arc::clone(&started);
        let response = Box::pin(async move {
            let is_exempt = layer.is_optional && !request.headers().contains_key(key::HEADER);
            if is_exempt || request.method().is_safe() {
                let response = call(inner, request.map(|body| RequestBody::new(body, None)));
                return Ok(response.await?.map(|body| ResponseBody::new(body, None)));
            }
            let response = layer.respond(inner, request, &started).await;
            response.unwrap_or_else(|rejection| Ok(refuse(&layer.lock.settings, &rejection)))
        });
        ResponseFuture::new(response, has_started, Some(Arc::clone(&self.layer.spawn)))
    }
}

async fn call<S: Service<T>, T>(mut inner: S, request: T) -> Result<S::Response, S::Error> {
    poll_fn(|cx| inner.poll_ready(cx)).await?;
    inner.call(request).await
}

impl IdempotencyLayer {
    /// Answers a request that needs a key. `started` is set once the request has to continue
    /// without its client.
    async fn respond<S, B, R>(
        self: &Arc<Self>,
        inner: S,
        request: Request<B>,
        started: &AtomicBool,
    ) -> Result<Result<Response<ResponseBody<R>>, S::Error>, Rejection>
    where
        S: Service<Request<RequestBody<B>>, Response = Response<R>>,
        B: Body<Data = Bytes, Error: Into<BoxError>>,
        R: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let settings = &*self.lock.settings;
        let (mut parts, body) = request.into_parts();
        let name = self.name(&parts).map_err(|reason| self.reject(reason))?;

        // If an outer layer holds the same lock, the request would wait for itself.
        let outer = OuterLocks::keep(&parts.extensions);
        if outer
            .iter()
            .any(|outer| outer.lock().name() == name.as_bytes())
        {
            return Err(Rejection::nested(settings));
        }

        // The fingerprint tells a retry from another request with the same key. It covers the body.
        let (data, body) = self.read(&parts, body).await?;
        let fingerprint = Fingerprint::new(&parts, &data, &self.normalize);
        drop(data);

        let claimed = self.claim(name).await;
        let (plan, lock) = match claimed.map_err(|error| self.not_claimed(error))? {
            (plan, Claim::Granted(lock)) => (plan, lock),
            (plan, Claim::Done(record)) => {
                let response =
                    replay(&plan, &record, &fingerprint).map_err(|reason| self.reject(reason));
                return Ok(Ok(response?.map(ResponseBody::full)));
            }
        };

        // This request runs the handler. From here on, it continues even if its client leaves.
        started.store(true, Ordering::Relaxed);
        let key = IdempotencyKey::new(lock.held(), fingerprint, self.keep);
        parts.extensions.insert(key.clone());
        // The handler may need the fence of an outer `LockLayer`.
        parts.extensions.get_or_insert(HeldLock::new(lock.held()));
        let guard = ResponseGuard::new(lock, HoldUntil::Body);
        guard.announce(&mut parts.extensions);

        let run = Run {
            layer: Arc::clone(self),
            key,
            method: parts.method.clone(),
            plan,
            guard,
            outer,
        };
        let handler = call(inner, Request::from_parts(parts, body));
        Ok(run.respond(handler).await)
    }

    async fn claim(&self, name: String) -> Result<(Plan, Claim), Error> {
        let mut request = acquire::request(&self.lock.settings, name);
        if self.is_at_most_once {
            request = request.at_most_once();
        }
        let waiter = WaitingSlot::join(&self.lock.settings);
        if waiter.is_none() {
            request = request.wait(Duration::ZERO);
        }
        let mut plan = Plan::new(request, self.keep.into())?;
        let claim = plan.claim().await?;
        Ok((plan, claim))
    }

    fn name(&self, parts: &Parts) -> Result<String, RejectionReason> {
        let key = key::parse(&parts.headers).ok_or(RejectionReason::InvalidKey)?;
        let scope = (self.scope)(parts).filter(|scope| !scope.is_empty());
        Ok(key::name(
            &key,
            &scope.ok_or(RejectionReason::MissingScope)?,
        ))
    }

    /// Reads the body of a request into memory.
    async fn read<B>(&self, parts: &Parts, body: B) -> Result<(Bytes, RequestBody<B>), Rejection>
    where
        B: Body<Data = Bytes, Error: Into<BoxError>>,
    {
        let limit = self.max_request_size;
        let too_large = || Rejection {
            detail: format!(
                "The body of the request is larger than {limit} bytes. This attempt did not run."
            ),
            ..self.reject(RejectionReason::RequestTooLarge)
        };
        let length = parts.headers.get(CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
        if length.unwrap_or(body.size_hint().lower()) > limit as u64 {
            return Err(too_large());
        }
        let read = RequestBody::read(body, limit).await;
        read.map_err(|error| {
            if error.is::<LengthLimitError>() {
                too_large()
            } else {
                self.reject(RejectionReason::RequestIncomplete)
            }
        })
    }

    fn not_claimed(&self, error: Error) -> Rejection {
        let settings = &self.lock.settings;
        match error {
            Error::Taken { .. } | Error::QueueFull => {
                Rejection::new(settings, RejectionReason::InProgress, Some(error))
            }
            error => Rejection::not_acquired(settings, error, false),
        }
    }

    pub(super) fn reject(&self, reason: RejectionReason) -> Rejection {
        Rejection::new(&self.lock.settings, reason, None)
    }
}

fn replay(
    plan: &Plan,
    record: &Record,
    fingerprint: &Fingerprint,
) -> Result<Response<Bytes>, RejectionReason> {
    let (response, no_result) = match record.replay::<Vec<u8>>() {
        Ok(result) => (stored::replay(&result, fingerprint), None),
        Err(Error::NoResult(NoResult::Interrupted)) => (Err(RejectionReason::Interrupted), None),
        Err(_) => (
            Err(RejectionReason::ResponseNotKept),
            Some(NoResult::Unreadable),
        ),
    };
    tenure_client::internal::report_found(
        plan,
        match response {
            Err(RejectionReason::Interrupted) => Some(NoResult::Interrupted),
            _ => no_result,
        },
    );
    response
}
