//! The observer for the crate `tracing`.

use std::sync::{Arc, Mutex, PoisonError};

use tracing::{Span, debug, field, info, info_span, warn};

use super::request_end;
use crate::observers::observer::{Event, LockContext, ObservedLock, Observer};
use crate::types::error::Error;

/// Writes spans and log events with the crate [`tracing`](::tracing).
///
/// Each request has a span named `tenure.acquire`, with the fields `tenure.lock.name` and
/// `tenure.lock.outcome`. Its parent is the span in which the request was made. `tenure.acquire`
/// covers only the wait for the lock, and not the time for which the lock is held. A lock can be
/// held for days, and a span is exported only when it ends.
///
/// The result of a request is logged inside the request's span. Later log events have no parent
/// span, and use these levels:
///
/// - `WARN`: a lost lock, a failed or late renewal, or a problem with the connection.
/// - `INFO`: a new connection.
/// - `DEBUG`: all other events, and a failure that repeats the one before it.
///
/// ```
/// # use tenure_client as tenure;
/// use tenure::{Config, telemetry};
///
/// let config = Config::from_url("redis://127.0.0.1")?.observe(telemetry::Tracing);
/// # Ok::<(), tenure::Error>(())
/// ```
#[derive(Clone, Copy, Debug)]
#[cfg(feature = "tracing")] // repeated, so that the reference of `tenure` shows it
pub struct Tracing;

/// What this observer remembers about a request and its lock.
struct LockLog {
    /// The span of the request, until the request ends.
    span: Mutex<Span>,
    /// Why the last renewal has failed. `None` if it has succeeded.
    renewal_error: Mutex<Option<Error>>,
}

impl Observer for Tracing {
    fn logs(&self) -> bool {
        true
    }

    fn request_started(&self, lock: &ObservedLock<'_>) -> Option<LockContext> {
        let span = info_span!(
            "tenure.acquire",
            tenure.lock.name = %lock,
            tenure.lock.outcome = field::Empty,
            // Before 0.1.41, tracing needs quotes around a name with a keyword.
            "error.type" = field::Empty,
            otel.status_code = field::Empty,
        );
        Some(Arc::new(LockLog {
            span: Mutex::new(span),
            renewal_error: Mutex::default(),
        }))
    }

    fn event(&self, event: &Event<'_>) {
        let is_repeat = is_repeat(event);
        match event {
            // A failure that lasts causes only one warning.
            Event::RenewalFailed { lock, error } if is_repeat => {
                debug!(parent: None, %lock, %error, "renewal failed again");
            }
            Event::ConnectFailed { fault, text, .. } if is_repeat => {
                debug!(parent: None, %fault, text, "still cannot connect to the lock server");
            }
            Event::WaitInterrupted {
                is_repeat: true, ..
            } => {}

            // Requests, locks and their work.
            Event::WaitInterrupted { lock, error, .. } => {
                warn!(parent: None, %lock, %error, "still waiting after an error");
            }
            Event::Renewed {
                lock,
                delay,
                interval,
            } if delay > interval => warn!(parent: None, %lock, ?delay, "renewed late"),
            Event::RenewalFailed { lock, error } => {
                warn!(parent: None, %lock, %error, "renewal failed");
            }
            Event::Lost { lock, lost, held } => {
                warn!(parent: None, %lock, cause = %lost, ?held, "lost");
            }
            Event::Released {
                lock,
                confirmed,
                held,
            } => debug!(parent: None, %lock, confirmed, ?held, "released"),
            Event::Once {
                lock,
                error: Some(error @ crate::Error::NoResult(_)),
                ..
            } => warn!(parent: None, %lock, %error, "the work has run, but has no result"),
            // A slow store needs nobody, but a refusal does.
            Event::Once {
                lock,
                error: Some(error @ (crate::Error::Denied(_) | crate::Error::Misconfigured(_))),
                ..
            } => warn!(parent: None, %lock, %error, "the store refuses the result"),
            Event::CutOff { lock } => {
                warn!(parent: None, %lock,
                    "the work was cut off halfway; it runs again, or counts as interrupted");
            }
            Event::ResultDropped { lock, error } => {
                warn!(parent: None, %lock, %error,
                    "the work is done, but its result was not stored, so it may run again");
            }
            Event::WorkFailed { lock, error } => warn!(parent: None, %lock, error, "work failed"),
            Event::Once { lock, origin, .. } => debug!(parent: None, %lock, ?origin, "once"),
            Event::Dropped { lock, held } => debug!(parent: None, %lock, ?held, "released"),
            Event::PeriodMismatch { lock, mismatch } => warn!(parent: None, %lock, "{mismatch}"),
            Event::Abandoned { lock, held } => debug!(parent: None, %lock, ?held, "abandoned"),

            // Only connections to Redis and Valkey have a protocol version. For other stores, there
            // is nothing to log.
            Event::Connected(server) if server.protocol == 0 => {}
            Event::Connected(server) => {
                info!(parent: None, ?server, "connected to the lock server")
            }
            Event::ConnectFailed { fault, text, .. } => {
                warn!(parent: None, %fault, text, "cannot connect to the lock server");
            }
            Event::Disconnected(fault) => {
                warn!(parent: None, %fault, "disconnected from the lock server");
            }
            Event::NoNotifications(why) => {
                warn!(parent: None, %why, "the lock server does not notify waiters");
            }

            Event::Risk(risk @ crate::Risk::LocalToNode) => {
                warn!(parent: None, %risk, "locks are valid on one node only")
            }
            Event::Risk(risk @ crate::Risk::MissingStandby) => {
                warn!(parent: None, %risk, "the database grants no locks")
            }
            Event::Risk(risk) => warn!(parent: None, %risk, "the lock server may forget locks"),
            Event::ClockStepped(step) => {
                warn!(parent: None, ?step, "the clock of the store was set");
            }
            // A stall is reported every second, and can last for ever.
            Event::Stalled { duration, .. } if duration.as_secs().is_power_of_two() => {
                warn!(parent: None, ?duration, "the runtime is busy or blocked, and keeps its locks");
            }

            _ => end_acquire_span(event),
        }
    }
}

/// Returns whether the event is a failure that was already logged. Remembers the result of a
/// renewal.
fn is_repeat(event: &Event<'_>) -> bool {
    let (lock, error) = match event {
        Event::ConnectFailed { is_repeat, .. } => return *is_repeat,
        Event::RenewalFailed { lock, error } => (lock, Some(Error::clone(error))),
        Event::Renewed { lock, .. } => (lock, None),
        _ => return false,
    };
    lock.context().is_some_and(|log: &LockLog| {
        let mut last = log
            .renewal_error
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *last, error.clone()) == error
    })
}

/// Logs the result of a request within its span, and ends the span.
fn end_acquire_span(event: &Event<'_>) {
    let (Some(lock), Some(end)) = (event.lock(), request_end(event)) else {
        return;
    };
    let Some(LockLog { span, .. }) = lock.context() else {
        return;
    };
    let mut span = span.lock().unwrap_or_else(PoisonError::into_inner);
    let span = &std::mem::replace(&mut *span, Span::none());
    span.record("tenure.lock.outcome", end.outcome);
    if let Some(error_type) = end.error_type {
        span.record("error.type", error_type);
        span.record("otel.status_code", "ERROR");
    }
    let lock = lock.to_string();
    let waited = end.waited;
    match event {
        Event::Acquired { .. } => debug!(parent: span, lock, ?waited, "acquired"),
        Event::HeldByOther { holder, .. } => debug!(parent: span, lock, %holder, "already held"),
        Event::Cancelled { .. } => debug!(parent: span, lock, ?waited, "request cancelled"),
        Event::Failed { error, .. } => match error {
            Error::Taken { holder } => debug!(parent: span, lock, %holder, ?waited, "timed out"),
            Error::QueueFull => debug!(parent: span, lock, "too many wait already"),
            error => warn!(parent: span, lock, %error, ?waited, "request failed"),
        },
        _ => {}
    }
}
