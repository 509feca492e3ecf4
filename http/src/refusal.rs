//! Turns an error into a [`Rejection`], and that into the response of a layer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use tenure_client::{Cause, Error};

use crate::rejection::{Rejection, RejectionReason};
use crate::template::{NO_ROUTER, NameError};

type RejectFn = Arc<dyn Fn(&Rejection) -> Response<Bytes> + Send + Sync>;

/// How a layer answers the requests that it refuses.
#[derive(Clone)]
pub(crate) struct Refusals {
    /// The template as it was written, for metrics and responses.
    pub(crate) template: &'static str,
    pub(crate) taken_status: StatusCode,
    pub(crate) max_retry_after: Duration,
    on_reject: Option<RejectFn>,
}

impl Refusals {
    pub(crate) fn new(template: &'static str) -> Refusals {
        Refusals {
            template,
            taken_status: StatusCode::CONFLICT,
            max_retry_after: Duration::from_secs(5),
            on_reject: None,
        }
    }

    pub(crate) fn replace_responses<B: Into<Bytes>>(
        &mut self,
        respond: impl Fn(&Rejection) -> Response<B> + Send + Sync + 'static,
    ) {
        self.on_reject = Some(Arc::new(move |why| respond(why).map(Into::into)));
    }

    pub(crate) fn response(&self, rejection: &Rejection) -> Response<Bytes> {
        match &self.on_reject {
            Some(respond) => respond(rejection),
            None => rejection.to_response(),
        }
    }
}

impl Rejection {
    /// Creates the rejection for a lock that was not acquired because of this error. `waited` is
    /// whether the request has waited for the lock.
    pub(crate) fn not_acquired(refusals: &Refusals, error: Error, waited: bool) -> Rejection {
        let reason = match &error {
            Error::Taken { .. } if waited => RejectionReason::Timeout,
            Error::Taken { .. } | Error::QueueFull => RejectionReason::AlreadyHeld,
            Error::Closed => RejectionReason::Unavailable,
            error if error.is_retryable() => RejectionReason::Unavailable,
            _ => RejectionReason::Misconfigured,
        };
        Rejection::new(refusals, reason, Some(error))
    }

    /// Creates the rejection for a lock that was lost while the handler ran.
    pub(crate) fn lost(refusals: &Refusals, error: Error) -> Rejection {
        let reason = match &error {
            Error::Lost(lost) if lost.cause == Cause::TimeLimit => RejectionReason::TimeLimit,
            _ => RejectionReason::Lost,
        };
        Rejection::new(refusals, reason, Some(error))
    }

    /// Creates the rejection for a request without a valid lock name.
    pub(crate) fn no_name(refusals: &Refusals, error: NameError) -> Rejection {
        let (reason, detail) = match error {
            NameError::Length => {
                return Rejection::new(refusals, RejectionReason::InvalidName, None);
            }
            NameError::Value(detail) => (RejectionReason::InvalidName, detail),
            NameError::NoRouter => (RejectionReason::Misconfigured, NO_ROUTER.into()),
        };
        Rejection {
            detail,
            ..Rejection::new(refusals, reason, None)
        }
    }

    /// Creates the rejection for a request that already runs under this lock, because of an outer
    /// layer.
    pub(crate) fn nested(refusals: &Refusals) -> Rejection {
        Rejection::misconfigured(refusals, "This route has the same lock twice.")
    }

    pub(crate) fn misconfigured(refusals: &Refusals, detail: &str) -> Rejection {
        Rejection {
            detail: detail.into(),
            ..Rejection::new(refusals, RejectionReason::Misconfigured, None)
        }
    }

    pub(crate) fn new(
        refusals: &Refusals,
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
            | RejectionReason::InProgress => (refusals.taken_status, true),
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
        let max = refusals.max_retry_after;
        let retry_after = lease_remaining.map_or(max, |remaining| remaining.min(max));
        Rejection {
            reason,
            status,
            lock: refusals.template,
            detail: reason.detail().into(),
            retry_after: may_retry.then(|| whole_seconds(retry_after)),
            lease_remaining,
            error,
        }
    }
}

/// Rounds up to whole seconds, at least 1.
fn whole_seconds(duration: Duration) -> Duration {
    let partial = u64::from(duration.subsec_nanos() > 0);
    Duration::from_secs(duration.as_secs().saturating_add(partial).max(1))
}
