//! Turns an error into a [`Rejection`], and that into the response of a layer.

use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use tenure_client::{Cause, Error};

use crate::body::ResponseBody;
use crate::rejection::{Rejection, RejectionReason};
use crate::settings::LayerSettings;
use crate::template::{NO_ROUTER, NameError};

impl Rejection {
    /// Creates the rejection for a lock that was not acquired because of this error. `waited` is
    /// whether the request has waited for the lock.
    pub(crate) fn not_acquired(settings: &LayerSettings, error: Error, waited: bool) -> Rejection {
        let reason = match &error {
            Error::Taken { .. } if waited => RejectionReason::Timeout,
            Error::Taken { .. } | Error::QueueFull => RejectionReason::AlreadyHeld,
            Error::Closed => RejectionReason::Unavailable,
            error if error.is_retryable() => RejectionReason::Unavailable,
            _ => RejectionReason::Misconfigured,
        };
        Rejection::new(settings, reason, Some(error))
    }

    /// Creates the rejection for a lock that was lost while the handler ran.
    pub(crate) fn lost(settings: &LayerSettings, error: Error) -> Rejection {
        let reason = match &error {
            Error::Lost(lost) if lost.cause == Cause::TimeLimit => RejectionReason::TimeLimit,
            _ => RejectionReason::Lost,
        };
        Rejection::new(settings, reason, Some(error))
    }

    /// Creates the rejection for a request without a valid lock name.
    pub(crate) fn no_name(settings: &LayerSettings, error: NameError) -> Rejection {
        let (reason, detail) = match error {
            NameError::Length => {
                return Rejection::new(settings, RejectionReason::InvalidName, None);
            }
            NameError::Value(detail) => (RejectionReason::InvalidName, detail),
            NameError::NoRouter => (RejectionReason::Misconfigured, NO_ROUTER.into()),
        };
        Rejection {
            detail,
            ..Rejection::new(settings, reason, None)
        }
    }

    /// Creates the rejection for a request that already runs under this lock, because of an outer
    /// layer.
    pub(crate) fn nested(settings: &LayerSettings) -> Rejection {
        Rejection {
            detail: "This route has the same lock twice.".into(),
            ..Rejection::new(settings, RejectionReason::Misconfigured, None)
        }
    }

    pub(crate) fn new(
        settings: &LayerSettings,
        reason: RejectionReason,
        error: Option<Error>,
    ) -> Rejection {
        let lease_remaining = match &error {
            Some(Error::Taken { holder }) => holder.remaining,
            _ => None,
        };
        let (status, may_retry) = match reason {
            RejectionReason::AlreadyHeld
            | RejectionReason::Timeout
            | RejectionReason::InProgress => (settings.taken_status, true),
            RejectionReason::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, true),
            RejectionReason::InvalidName
            | RejectionReason::InvalidKey
            | RejectionReason::MissingScope
            | RejectionReason::RequestIncomplete => (StatusCode::BAD_REQUEST, false),
            RejectionReason::RequestTooLarge => (StatusCode::PAYLOAD_TOO_LARGE, false),
            RejectionReason::KeyReused => (StatusCode::UNPROCESSABLE_ENTITY, false),
            RejectionReason::ResponseNotKept | RejectionReason::Interrupted => {
                (StatusCode::GONE, false)
            }
            RejectionReason::Lost
            | RejectionReason::Misconfigured
            | RejectionReason::TimeLimit
            | RejectionReason::HandlerFailed => (StatusCode::INTERNAL_SERVER_ERROR, false),
        };
        let max = settings.max_retry_after;
        let retry_after = lease_remaining.map_or(max, |remaining| remaining.min(max));
        Rejection {
            reason,
            status,
            lock: settings.template,
            detail: reason.detail().into(),
            retry_after: may_retry.then(|| whole_seconds(retry_after)),
            lease_remaining,
            error,
        }
    }
}

/// Marks a response that comes from a layer of this crate, and not from the handler. It is an
/// extension of the response.
#[derive(Clone, Copy)]
pub(crate) struct Refused(pub(crate) RejectionReason);

pub(crate) fn refuse<R>(
    settings: &LayerSettings,
    rejection: &Rejection,
) -> Response<ResponseBody<R>> {
    refusal(settings, rejection).map(ResponseBody::full)
}

pub(crate) fn refusal(settings: &LayerSettings, rejection: &Rejection) -> Response<Bytes> {
    let mut response = match &settings.on_reject {
        Some(respond) => respond(rejection),
        None => rejection.to_response(),
    };
    response.extensions_mut().insert(Refused(rejection.reason));
    response
}

/// Rounds up to whole seconds, at least 1.
fn whole_seconds(duration: Duration) -> Duration {
    let partial = u64::from(duration.subsec_nanos() > 0);
    Duration::from_secs(duration.as_secs().saturating_add(partial).max(1))
}
