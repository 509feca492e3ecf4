//! Reads the key and the fingerprint of a request.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use http_body::Body;
use http_body_util::LengthLimitError;
use tenure_client::internal::Attempt;

use super::fingerprint::{Fingerprint, NormalizeFn};
use super::handler_key::IdempotencyKey;
use super::key;
use crate::body::RequestBody;
use crate::discard::discard;
use crate::refusal::Refusals;
use crate::rejection::{Rejection, RejectionReason};
use crate::relay::BoxError;
use crate::template::ValueFn;
use crate::trail::Trail;

/// The metric name, and the member `lock` of a problem document.
pub(super) const TEMPLATE: &str = "idempotency";

/// The settings of a layer that do not depend on who keeps the record.
#[derive(Clone)]
pub(super) struct KeySettings {
    pub(super) refusals: Refusals,
    pub(super) keep: Duration,
    scope: ValueFn,
    pub(super) normalize: NormalizeFn,
    pub(super) is_optional: bool,
    pub(super) max_request_size: usize,
}

/// A request with a valid key, whose body is in memory.
pub(super) struct KeyedRequest<B> {
    /// The name of the layer's own lock and record.
    pub(super) name: String,
    pub(super) key: IdempotencyKey,
    pub(super) trail: Trail,
    pub(super) request: Request<RequestBody<B>>,
}

impl KeySettings {
    #[track_caller]
    pub(super) fn new(keep: Duration, scope: ValueFn) -> KeySettings {
        assert!(
            !keep.is_zero(),
            "the time to keep a response must not be zero"
        );
        KeySettings {
            refusals: Refusals::new(TEMPLATE),
            keep,
            scope,
            normalize: Arc::new(|_, _| None),
            is_optional: false,
            max_request_size: 1024 * 1024,
        }
    }

    /// Returns whether a request goes straight to its handler.
    pub(super) fn exempts<B>(&self, request: &Request<B>) -> bool {
        request.method().is_safe()
            || self.is_optional && !request.headers().contains_key(key::HEADER)
    }

    /// Reads a request that needs a key.
    pub(super) async fn read<B>(
        &self,
        request: Request<B>,
        trail: Option<Trail>,
        attempt: Option<Arc<Attempt>>,
    ) -> Result<KeyedRequest<B>, Rejection>
    where
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let (mut parts, body) = request.into_parts();
        let mut unread = Box::pin(body);
        let read = match self.name(&parts) {
            Ok(name) => (self.read_body(&parts, unread.as_mut()).await).map(|body| (name, body)),
            Err(reason) => Err(self.reject(reason)),
        };
        let (name, (data, body)) = read.inspect_err(|_| discard(&parts, unread))?;

        // The fingerprint tells a retry from another request with the same key. It covers the body.
        let fingerprint = Fingerprint::new(&parts, &data, &self.normalize);
        let key = IdempotencyKey::new(&name, fingerprint, self.keep, attempt);
        parts.extensions.insert(key.clone());
        Ok(KeyedRequest {
            name,
            key,
            trail: trail.unwrap_or_else(Trail::new),
            request: Request::from_parts(parts, body),
        })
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
    async fn read_body<B>(
        &self,
        parts: &Parts,
        body: Pin<&mut B>,
    ) -> Result<(Bytes, RequestBody<B>), Rejection>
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

impl fmt::Debug for KeySettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeySettings")
            .field("keep", &self.keep)
            .field("is_optional", &self.is_optional)
            .field("max_request_size", &self.max_request_size)
            .finish_non_exhaustive()
    }
}
