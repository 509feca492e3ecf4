//! Lets the handlers of axum take and return the types of this crate.

use std::convert::Infallible;

use http::StatusCode;
use http::request::Parts;

use crate::held::HeldLock;
use crate::idempotency::IdempotencyKey;
use crate::on_retry::OnRetry;

const NO_LOCK: &str = "This route has no lock: add `.route_layer(LockLayer::new(..))` to it";
const NO_KEY: &str =
    "This request runs without a key: it has passed no `IdempotencyLayer` that requires one";

macro_rules! implement_for {
    ($axum:ident $(, $attribute:meta)?) => {
        $(#[$attribute])?
        impl<S: Sync> $axum::extract::FromRequestParts<S> for HeldLock {
            type Rejection = (StatusCode, &'static str);

            async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<HeldLock, Self::Rejection> {
                let lock = parts.extensions.get().cloned();
                lock.ok_or((StatusCode::INTERNAL_SERVER_ERROR, NO_LOCK))
            }
        }

        $(#[$attribute])?
        impl<S: Sync> $axum::extract::FromRequestParts<S> for IdempotencyKey {
            type Rejection = (StatusCode, &'static str);

            async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<IdempotencyKey, Self::Rejection> {
                let key = parts.extensions.get().cloned();
                key.ok_or((StatusCode::INTERNAL_SERVER_ERROR, NO_KEY))
            }
        }

        impl $axum::response::IntoResponseParts for OnRetry {
            type Error = Infallible;

            fn into_response_parts(
                self,
                mut parts: $axum::response::ResponseParts,
            ) -> Result<$axum::response::ResponseParts, Self::Error> {
                parts.extensions_mut().insert(self);
                Ok(parts)
            }
        }
    };
}

#[cfg(feature = "axum")]
implement_for!(axum);
#[cfg(feature = "axum-07")]
implement_for!(axum_07, axum_07::async_trait);

// axum 0.7 extracts an `Option` of every extractor.
#[cfg(feature = "axum")]
impl<S: Sync> axum::extract::OptionalFromRequestParts<S> for IdempotencyKey {
    type Rejection = Infallible;

    async fn from_request_parts(
        parts: &mut Parts,
        _: &S,
    ) -> Result<Option<IdempotencyKey>, Self::Rejection> {
        Ok(parts.extensions.get().cloned())
    }
}
