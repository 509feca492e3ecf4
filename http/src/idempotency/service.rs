//! [`IdempotencyService`], which passes each request with a key to the keeper of its record.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Extensions, HeaderMap, HeaderValue, Request, Response};
use http_body::Body;
use tower_service::Service;

use super::in_transaction::{self, InTransaction, Running};
use super::leased::Leased;
use super::request::KeySettings;
use crate::body::{RequestBody, ResponseBody};
use crate::future::{Progress, ResponseFuture};
use crate::guard::OuterLocks;
use crate::rejection::Rejection;
use crate::relay::BoxError;
use crate::service::call;
use crate::trail::{Trail, refuse};
use crate::unattended::UnderLock;

/// The service that an [`IdempotencyLayer`](crate::IdempotencyLayer) wraps around another service.
#[derive(Clone, Debug)]
pub struct IdempotencyService<S> {
    pub(super) inner: S,
    pub(super) keys: Arc<KeySettings>,
    pub(super) keeper: Keeper,
}

/// Who keeps the record of a request.
#[derive(Clone, Debug)]
pub(super) enum Keeper {
    Layer(Arc<Leased>),
    Handler(Arc<InTransaction>),
}

/// A keeper, and what it knows of one request.
enum Started {
    Layer(Arc<Leased>, Arc<UnderLock>),
    Handler(Arc<InTransaction>, Arc<Running>),
}

impl Keeper {
    fn start(&self, request: &Extensions) -> (Started, Arc<dyn Progress>) {
        match self {
            Keeper::Layer(layer) => {
                // Even after the loss of an outer lock, the request has to store how it has ended.
                let progress = UnderLock::new(OuterLocks::default());
                (Started::Layer(layer.clone(), progress.clone()), progress)
            }
            Keeper::Handler(layer) => {
                let progress = layer.start(&OuterLocks::of(request));
                (Started::Handler(layer.clone(), progress.clone()), progress)
            }
        }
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
        let keys = Arc::clone(&self.keys);
        let (started, progress) = self.keeper.start(request.extensions());
        let response = Box::pin(async move {
            if keys.exempts(&request) {
                let response = call(inner, request.map(|body| RequestBody::new(body, None)));
                return Ok(response.await?.map(|body| ResponseBody::new(body, None)));
            }
            let trail = Trail::enter(request.extensions());
            let is_grpc = is_grpc(request.headers());
            let response = async {
                if is_grpc {
                    return Err(Rejection::misconfigured(&keys.refusals, NO_GRPC));
                }
                match &started {
                    Started::Layer(layer, progress) => {
                        let keyed = keys.read(request, trail.clone(), None).await?;
                        layer.respond(&keys, inner, keyed, progress).await
                    }
                    Started::Handler(layer, running) => {
                        let attempt = Some(Arc::clone(&running.attempt));
                        let keyed = keys.read(request, trail.clone(), attempt).await?;
                        in_transaction::respond(&keys, layer, running, inner, keyed).await
                    }
                }
            };
            response.await.unwrap_or_else(|rejection| {
                let mut response = refuse(&keys.refusals, trail.as_ref(), &rejection);
                if is_grpc {
                    // Its clients show no body. The status is `UNIMPLEMENTED`.
                    let headers = response.headers_mut();
                    headers.insert("grpc-status", HeaderValue::from_static("12"));
                    headers.insert("grpc-message", HeaderValue::from_static(NO_GRPC));
                }
                Ok(response.map(ResponseBody::full))
            })
        });
        ResponseFuture::new(response, progress)
    }
}

const NO_GRPC: &str = "IdempotencyLayer cannot replay a gRPC call. This attempt did not run.";

/// gRPC-Web has its status in the headers or the body, so it does not count.
fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let kind = kind.and_then(|kind| kind.split(|byte| b"+; ".contains(byte)).next());
    kind.is_some_and(|kind| kind.eq_ignore_ascii_case(b"application/grpc"))
}
