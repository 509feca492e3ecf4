//! [`OnRetry`], with which a handler overrides what the layer remembers.

use http::{Extensions, StatusCode};

/// What a retry gets after this response, whatever its status and the settings of the
/// [`IdempotencyLayer`](crate::IdempotencyLayer) are.
///
/// Add it to the extensions of the response. With the feature `axum`, it can be part of the tuple
/// that a handler returns: `(StatusCode::BAD_GATEWAY, OnRetry::RunAgain, "the bank is closed")`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OnRetry {
    /// The handler runs again. Use this only if it had no effect, or if repeating it is harmless.
    RunAgain,
    /// The response is final, and the handler does not run again. Under `in_transaction`, only a
    /// checked result of `once` can be final.
    Replay,
}

/// Returns whether the handler must not run again after this response. `errors_are_final` decides
/// for a status from 400 on.
pub(crate) fn is_final(status: StatusCode, response: &Extensions, errors_are_final: bool) -> bool {
    match response.get::<OnRetry>() {
        Some(choice) => *choice == OnRetry::Replay,
        None => errors_are_final || status.as_u16() < 400,
    }
}
