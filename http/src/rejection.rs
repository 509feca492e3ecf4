//! Responses to requests that a layer refuses or cancels.

use std::fmt::Write;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Response, StatusCode};
use serde_json::Value;
use tenure_client::Error;

/// Why a request was refused.
///
/// [`LockLayer::on_reject`](crate::LockLayer::on_reject) and
/// [`IdempotencyLayer::on_reject`](crate::IdempotencyLayer::on_reject) get it to build another
/// response.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rejection {
    /// What happened.
    pub reason: RejectionReason,
    /// The status of the response.
    pub status: StatusCode,
    /// The template of the lock's name, such as `order:{id}`. For an `IdempotencyLayer`, it is
    /// `idempotency`.
    pub lock: &'static str,
    /// What happened, in a sentence for the people who read the response. Contains nothing
    /// confidential.
    pub detail: String,
    /// When the client may try again, in whole seconds. `None` unless the lock is taken or
    /// unavailable.
    pub retry_after: Option<Duration>,
    /// How long the current holder keeps the lock if it stops renewing now. `None` if that is not
    /// known.
    pub lease_remaining: Option<Duration>,
    /// The error of the lock client. It can name hosts and lock holders: log it, but do not send it
    /// to the client.
    pub error: Option<Error>,
}

/// What kept a request from running, or from finishing.
///
/// The problem types in responses link to these variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RejectionReason {
    /// Another request holds the lock. The handler did not run. Status 409 by default.
    AlreadyHeld,
    /// The request waited, but another one still holds the lock. The handler did not run. Status
    /// 409 by default.
    Timeout,
    /// The store of the locks cannot be reached, or this server is shutting down. The handler did
    /// not run. Status 503.
    Unavailable,
    /// The lock was lost while the handler ran. Its work may be incomplete, or may have overlapped
    /// with that of another request. Status 500.
    Lost,
    /// The request has no valid value for a placeholder in the lock's name, or the name is too
    /// long. The handler did not run. Status 400.
    InvalidName,
    /// The settings of the layer or the store cannot work. The handler did not run, unless it has
    /// omitted its [check of the key](crate::IdempotencyLayer::in_transaction). Status 500.
    Misconfigured,
    /// The handler was cancelled at its [time limit](crate::LockLayer::time_limit). Its work may be
    /// incomplete. Status 500.
    TimeLimit,
    /// The header `Idempotency-Key` is missing or malformed. The handler did not run. Status 400.
    InvalidKey,
    /// The request has an `Idempotency-Key`, but its caller is not known. The handler did not run.
    /// Status 400.
    MissingScope,
    /// The body of the request is over the [limit](crate::IdempotencyLayer::max_request_size). The
    /// handler did not run. Status 413.
    RequestTooLarge,
    /// The body of the request could not be read. The handler did not run. Status 400.
    RequestIncomplete,
    /// Another request with this `Idempotency-Key` is running. The handler did not run again.
    /// Status 409.
    InProgress,
    /// The `Idempotency-Key` was used with another method, path or body. The handler did not run
    /// again. Status 422.
    KeyReused,
    /// The request with this `Idempotency-Key` is done, but its response is not available. The
    /// handler did not run again. Status 410.
    ResponseNotKept,
    /// The request with this `Idempotency-Key` began and did not end: its streamed body broke off,
    /// or it may run [at most once](crate::IdempotencyLayer::for_payments). The handler did not run
    /// again. Status 410.
    Interrupted,
    /// Under [`for_payments`](crate::IdempotencyLayer::for_payments), the handler has panicked, or
    /// its service has returned an error. Its work may be incomplete. Status 500.
    HandlerFailed,
}

impl Rejection {
    /// Returns the response that is sent by default: a problem document as in RFC 9457, with
    /// `Retry-After` if the client may try again.
    pub fn to_response(&self) -> Response<Bytes> {
        let mut response = Response::new(Bytes::from(self.to_json()));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        let content_type = HeaderValue::from_static("application/problem+json");
        headers.insert(CONTENT_TYPE, content_type);
        if let Some(retry_after) = self.retry_after {
            headers.insert(RETRY_AFTER, HeaderValue::from(retry_after.as_secs()));
        }
        response
    }

    fn to_json(&self) -> String {
        let mut json = format!(
            "{{\"type\":\"https://docs.rs/tenure-http/latest/tenure_http/enum.RejectionReason.html#variant.{:?}\",\
             \"title\":\"{}\",\"status\":{},\"detail\":{},\"code\":\"{}\",\"lock\":{}",
            self.reason,
            self.reason.title(),
            self.status.as_u16(),
            Value::from(&*self.detail),
            self.reason.code(),
            Value::from(self.lock),
        );
        if let Some(remaining) = self.lease_remaining {
            let _ = write!(json, ",\"lease_remaining_ms\":{}", remaining.as_millis());
        }
        json.push('}');
        json
    }
}

impl RejectionReason {
    /// Returns the member `code` of the problem document, such as `DistributedLock.AlreadyHeld`.
    pub fn code(self) -> &'static str {
        match self {
            RejectionReason::AlreadyHeld => "DistributedLock.AlreadyHeld",
            RejectionReason::Timeout => "DistributedLock.Timeout",
            RejectionReason::Unavailable => "DistributedLock.Unavailable",
            RejectionReason::Lost => "DistributedLock.Lost",
            RejectionReason::InvalidName => "DistributedLock.InvalidName",
            RejectionReason::Misconfigured => "DistributedLock.Misconfigured",
            RejectionReason::TimeLimit => "DistributedLock.TimeLimit",
            RejectionReason::InvalidKey => "Idempotency.InvalidKey",
            RejectionReason::MissingScope => "Idempotency.MissingScope",
            RejectionReason::RequestTooLarge => "Idempotency.RequestTooLarge",
            RejectionReason::RequestIncomplete => "Idempotency.RequestIncomplete",
            RejectionReason::InProgress => "Idempotency.InProgress",
            RejectionReason::KeyReused => "Idempotency.KeyReused",
            RejectionReason::ResponseNotKept => "Idempotency.ResponseNotKept",
            RejectionReason::Interrupted => "Idempotency.Interrupted",
            RejectionReason::HandlerFailed => "Idempotency.HandlerFailed",
        }
    }

    fn title(self) -> &'static str {
        match self {
            RejectionReason::AlreadyHeld => "Lock Already Held",
            RejectionReason::Timeout => "Lock Acquisition Timeout",
            RejectionReason::Unavailable => "Lock Store Unavailable",
            RejectionReason::Lost => "Distributed Lock Lost",
            RejectionReason::InvalidName => "Invalid Lock Name",
            RejectionReason::Misconfigured => "Lock Misconfigured",
            RejectionReason::TimeLimit => "Time Limit Reached",
            RejectionReason::InvalidKey => "Invalid Idempotency Key",
            RejectionReason::MissingScope => "Unknown Caller",
            RejectionReason::RequestTooLarge => "Request Too Large",
            RejectionReason::RequestIncomplete => "Request Incomplete",
            RejectionReason::InProgress => "Request In Progress",
            RejectionReason::KeyReused => "Idempotency Key Reused",
            RejectionReason::ResponseNotKept => "Response Not Kept",
            RejectionReason::Interrupted => "Request Interrupted",
            RejectionReason::HandlerFailed => "Request Failed",
        }
    }

    pub(crate) fn detail(self) -> &'static str {
        match self {
            RejectionReason::AlreadyHeld => {
                "Another request holds the lock. This attempt did not run; try again later."
            }
            RejectionReason::Timeout => {
                "Another request held the lock for as long as this one waited. This attempt did \
                 not run; try again later."
            }
            RejectionReason::Unavailable => {
                "The lock cannot be acquired at the moment. This attempt did not run; try again \
                 later."
            }
            RejectionReason::Lost => {
                "The lock was lost while the request ran. Check what was done before you try again."
            }
            RejectionReason::TimeLimit => {
                "The request took too long and was cancelled. Check what was done before you try \
                 again."
            }
            RejectionReason::InvalidName => "The name of the lock is empty or too long.",
            RejectionReason::Misconfigured => {
                "The lock cannot be acquired because of a configuration error. This attempt did \
                 not run."
            }
            RejectionReason::InvalidKey => {
                "The request needs one Idempotency-Key header with 1 to 255 printable ASCII \
                 characters. This attempt did not run."
            }
            RejectionReason::MissingScope => {
                "An Idempotency-Key belongs to a caller, but the caller of this request is not \
                 known. This attempt did not run."
            }
            RejectionReason::RequestTooLarge => {
                "The body of the request is too large. This attempt did not run."
            }
            RejectionReason::RequestIncomplete => {
                "The body of the request could not be read. This attempt did not run."
            }
            RejectionReason::InProgress => {
                "A request with this Idempotency-Key is still running. Try again later to get its \
                 response."
            }
            RejectionReason::KeyReused => {
                "This Idempotency-Key was used with another method, path or body. This attempt did \
                 not run, but the first request may be done. Use a new key only for a new request."
            }
            RejectionReason::ResponseNotKept => {
                "The request with this Idempotency-Key is done, but its response is not available. \
                 It did not run again."
            }
            RejectionReason::Interrupted => {
                "The request with this Idempotency-Key was interrupted, and does not run again. \
                 Check what was done before you use a new key."
            }
            RejectionReason::HandlerFailed => {
                "The request failed, and does not run again. Check what was done before you use a \
                 new key."
            }
        }
    }
}
