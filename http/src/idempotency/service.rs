//! [`IdempotencyService`], which reads the key and the fingerprint of a request.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Body;
use http_body_util::LengthLimitError;
use tower_service::Service;

use super::fingerprint::Fingerprint;
use super::{IdempotencyKey, IdempotencyLayer, in_transaction, key};
use crate::body::{RequestBody, ResponseBody};
use crate::future::ResponseFuture;
use crate::guard::OuterLocks;
use crate::rejection::{Rejection, RejectionReason};
use crate::relay::BoxError;
use crate::service::call;
use crate::trail::{Trail, refuse};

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
            let trail = Trail::enter(request.extensions());
            let is_grpc = is_grpc(request.headers());
            let response = match is_grpc {
                true => Err(Rejection::misconfigured(&layer.refusals, NO_GRPC)),
                false => layer.respond(inner, request, trail.clone(), &started).await,
            };
            response.unwrap_or_else(|rejection| {
                let mut response = refuse(&layer.refusals, trail.as_ref(), &rejection);
                if is_grpc {
                    // Its clients show no body. The status is `UNIMPLEMENTED`.
                    let headers = response.headers_mut();
                    headers.insert("grpc-status", HeaderValue::from_static("12"));
                    headers.insert("grpc-message", HeaderValue::from_static(NO_GRPC));
                }
                Ok(response.map(ResponseBody::full))
            })
        });
        // Even after the loss of an outer lock, the request has to store how it has ended.
        ResponseFuture::new(response, has_started, OuterLocks::default())
    }
}

const NO_GRPC: &str = "IdempotencyLayer cannot replay a gRPC call. This attempt did not run.";

/// gRPC-Web has its status in the headers or the body, so it does not count.
fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let kind = kind.and_then(|kind| kind.split(|byte| b"+; ".contains(byte)).next());
    kind.is_some_and(|kind| kind.eq_ignore_ascii_case(b"application/grpc"))
}

/// A request with a valid key, whose body is in memory.
pub(super) struct KeyedRequest<B> {
    /// The name of the layer's own lock and record.
    pub(super) name: String,
    pub(super) key: IdempotencyKey,
    pub(super) trail: Trail,
    pub(super) request: Request<RequestBody<B>>,
}

impl IdempotencyLayer {
    /// Answers a request that needs a key. `started` is set once the request has to continue
    /// without its client.
    async fn respond<S, B, R>(
        self: &Arc<Self>,
        inner: S,
        request: Request<B>,
        trail: Option<Trail>,
        started: &AtomicBool,
    ) -> Result<Result<Response<ResponseBody<R>>, S::Error>, Rejection>
    where
        S: Service<Request<RequestBody<B>>, Response = Response<R>>,
        B: Body<Data = Bytes, Error: Into<BoxError>>,
        R: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let (mut parts, body) = request.into_parts();
        let name = self.name(&parts).map_err(|reason| self.reject(reason))?;

        // The fingerprint tells a retry from another request with the same key. It covers the body.
        let (data, body) = self.read(&parts, body).await?;
        let fingerprint = Fingerprint::new(&parts, &data, &self.normalize);
        drop(data);

        let key = IdempotencyKey::new(&name, fingerprint, self.keep);
        parts.extensions.insert(key.clone());
        let keyed = KeyedRequest {
            name,
            key,
            trail: trail.unwrap_or_else(Trail::new),
            request: Request::from_parts(parts, body),
        };
        match &self.leased {
            Some(leased) => leased.respond(self, inner, keyed, started).await,
            None => in_transaction::respond(self, inner, keyed).await,
        }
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

    pub(super) fn reject(&self, reason: RejectionReason) -> Rejection {
        Rejection::new(&self.refusals, reason, None)
    }
}
