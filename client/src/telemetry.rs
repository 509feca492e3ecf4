//! Ready-made [observers](crate::Observer) for metrics and traces.
//!
//! To use an observer, enable its feature, and pass the observer to
//! [`Config::observe`](crate::Config::observe):
//!
//! | feature | observer | writes |
//! |---|---|---|
//! | `tracing` | [`Tracing`] | spans and log events |
//! | `opentelemetry` | [`OpenTelemetry`] | metrics, to an OpenTelemetry meter |
//! | `metrics` | [`Metrics`] | metrics, to the recorder of the crate `metrics` |
//!
//! # Metrics
//!
//! | OpenTelemetry | crate `metrics`, Prometheus | kind | meaning |
//! |---|---|---|---|
//! | `tenure.lock.acquire.duration` | `tenure_lock_acquire_duration_seconds` | histogram | how long each request waited, with a label that says how the request ended |
//! | `tenure.lock.hold.duration` | `tenure_lock_hold_duration_seconds` | histogram | how long each lock was held, with a label that says how the lock ended |
//! | `tenure.lock.pending` | `tenure_lock_pending` | gauge | the number of requests that are waiting |
//! | `tenure.lock.active` | `tenure_lock_active` | gauge | the number of locks that are held |
//! | `tenure.lock.losses` | `tenure_lock_losses_total` | counter | the number of lost locks, with a label for the cause |
//! | `tenure.lock.late_renewals` | `tenure_lock_late_renewals_total` | counter | the number of renewals that were confirmed so late that the next renewal was already due |
//! | `tenure.once.calls` | `tenure_once_calls_total` | counter | the number of runs and replays of [`once`](crate::Request::once) |
//! | `tenure.once.last_success.timestamp` | `tenure_once_last_success_timestamp_seconds` | gauge | the Unix time at which a periodic job last succeeded, on any host |
//! | `tenure.work.failures` | `tenure_work_failures_total` | counter | the number of [errors of `lead` and `schedule`](crate::Event::WorkFailed) |
//! | `tenure.http.unattended` | `tenure_http_unattended` | gauge | the number of HTTP handlers that run although their clients have left |
//! | `tenure.connections` | `tenure_connections` | gauge | the number of connections to the store that are up: 0 during an outage. An idle client of a database notices an outage at its next request or [health check](crate::Locks::health) |
//! | `tenure.stalled` | `tenure_stalled_seconds_total` | counter | the seconds for which the runtime was [too busy or blocked](crate::Event::Stalled) to run the client |
//!
//! Every metric has the label `tenure.store` (the [kind of store](crate::ObservedLock::store)). If
//! a lock has a [metric name](crate::LockOptions::metric_name), its metrics also have the label
//! `tenure.lock.name`, whose value is that metric name. The name of the lock itself is used only
//! for [leaders](crate::Request::lead) and schedules: with names such as `order:42`, there would be
//! a new time series for every order.
//!
//! | label | metric | values |
//! |---|---|---|
//! | `tenure.lock.outcome` | `acquire.duration` | `acquired`, `held` (the lock was taken, and the request did not wait), `timed_out`, `queue_full`, `cancelled`, `failed` |
//! | `tenure.lock.outcome` | `hold.duration` | `released`, `abandoned`, `lost` |
//! | `error.type` | `acquire.duration` with the outcome `failed` | `unavailable`, `denied`, `misconfigured`, `protocol`, `closed`, `other` |
//! | `tenure.once.outcome` | `once.calls` | `ran`, `replayed`, `not_stored` (the work ran, and may run again), `failed`, `no_result` (the record has no result), `in_progress` (`IdempotencyLayer::in_transaction` has answered 409) |
//! | `tenure.lock.loss.cause` | `losses` | `expired`, `max_hold`, `time_limit`, `replaced`, `gone`, `forced`, `closed`, `clock_went_back`, `other` |
//!
//! For a [transaction lock](crate::TransactionLockOptions), `tenure.store` ends in `_transaction`.
//!
//! In Prometheus, the names of the labels have `_` instead of `.`.

#[cfg(any(feature = "metrics", feature = "opentelemetry"))]
mod instruments;
#[cfg(feature = "metrics")]
mod metrics;
#[cfg(feature = "opentelemetry")]
mod opentelemetry;
#[cfg(feature = "tracing")]
mod tracing;

#[cfg(feature = "metrics")]
pub use self::metrics::Metrics;
#[cfg(feature = "opentelemetry")]
pub use self::opentelemetry::OpenTelemetry;
#[cfg(feature = "tracing")]
pub use self::tracing::Tracing;

use std::time::Duration;

use crate::observers::observer::Event;
use crate::types::error::Error;

/// How a request has ended.
struct RequestEnd {
    /// The value of the label `tenure.lock.outcome`.
    outcome: &'static str,
    /// The value of the label `error.type`. Only a failed request has one.
    error_type: Option<&'static str>,
    waited: Duration,
}

/// Returns `None` unless the event ends a request.
fn request_end(event: &Event<'_>) -> Option<RequestEnd> {
    let end = |outcome, error_type, waited| RequestEnd {
        outcome,
        error_type,
        waited,
    };
    Some(match event {
        Event::Acquired { waited, .. } => end("acquired", None, *waited),
        Event::HeldByOther { waited, .. } => end("held", None, *waited),
        Event::Cancelled { waited, .. } => end("cancelled", None, *waited),
        Event::Failed { error, waited, .. } => match error {
            Error::Taken { .. } => end("timed_out", None, *waited),
            Error::QueueFull => end("queue_full", None, *waited),
            Error::Unavailable(_) => end("failed", Some("unavailable"), *waited),
            Error::Denied(_) => end("failed", Some("denied"), *waited),
            Error::Misconfigured(_) => end("failed", Some("misconfigured"), *waited),
            Error::Protocol(_) => end("failed", Some("protocol"), *waited),
            Error::Closed => end("failed", Some("closed"), *waited),
            _ => end("failed", Some("other"), *waited),
        },
        _ => return None,
    })
}
