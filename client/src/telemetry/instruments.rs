//! Converts events to metrics, for any metrics library.

use std::time::{Duration, UNIX_EPOCH};

use tenure_core::lease::Cause;

use super::request_end;
use crate::observers::observer::{Event, ObservedLock};
use crate::types::error::Error;
use crate::types::outcome::Origin;

/// Records values in the counters, gauges and histograms of a metrics library.
pub(super) trait Instruments {
    /// Adds a value to a gauge or a counter, or records a duration or a time in seconds.
    fn write(&self, metric: Metric, value: f64, labels: impl Iterator<Item = Label>);
}

/// A metric. The documentation of the `telemetry` module describes each one.
#[derive(Clone, Copy)]
pub(super) enum Metric {
    AcquireDuration,
    HoldDuration,
    PendingRequests,
    HeldLocks,
    Losses,
    LateRenewals,
    Connections,
    StalledTime,
    OnceCalls,
    LastSuccess,
    UnattendedHandlers,
    WorkFailures,
}

impl Metric {
    pub(super) fn help(self) -> &'static str {
        match self {
            Metric::AcquireDuration => "How long requests for a lock waited",
            Metric::HoldDuration => "How long locks were held",
            Metric::PendingRequests => "Requests for a lock that wait now",
            Metric::HeldLocks => "Locks that are held now",
            Metric::Losses => "Locks that were lost",
            Metric::LateRenewals => "Renewals that came so late that another one was due",
            Metric::Connections => "Connections to the store that are up now",
            Metric::StalledTime => "How long a busy or blocked runtime has not run the client",
            Metric::OnceCalls => "Calls of once that ran their work or got a stored result",
            Metric::LastSuccess => "When a periodic job last succeeded, as Unix time",
            Metric::WorkFailures => "Terms of leaders and scheduled runs that have failed",
            Metric::UnattendedHandlers => {
                "HTTP handlers that run now, although their clients have left"
            }
        }
    }
}

/// A metric label: `([OpenTelemetry name, Prometheus name], value)`.
pub(super) type Label = ([&'static str; 2], &'static str);

const STORE: [&str; 2] = ["tenure.store", "tenure_store"];
const LOCK_NAME: [&str; 2] = ["tenure.lock.name", "tenure_lock_name"];
const OUTCOME: [&str; 2] = ["tenure.lock.outcome", "tenure_lock_outcome"];
const ERROR_TYPE: [&str; 2] = ["error.type", "error_type"];
const ONCE_OUTCOME: [&str; 2] = ["tenure.once.outcome", "tenure_once_outcome"];
const LOSS_CAUSE: [&str; 2] = ["tenure.lock.loss.cause", "tenure_lock_loss_cause"];

/// Records that a request has started.
pub(super) fn record_request_start(instruments: &impl Instruments, lock: &ObservedLock<'_>) {
    write(instruments, lock, Metric::PendingRequests, 1.0, &[]);
}

/// Records that a connection has come up or gone down.
pub(super) fn record_connections(instruments: &impl Instruments, store: &'static str, change: i8) {
    instruments.write(
        Metric::Connections,
        change.into(),
        [(STORE, store)].into_iter(),
    );
}

/// Records an event.
pub(super) fn record(instruments: &impl Instruments, event: &Event<'_>) {
    if let Event::Stalled { store, .. } = event {
        // Each report stands for one second.
        instruments.write(Metric::StalledTime, 1.0, [(STORE, *store)].into_iter());
    }
    let Some(lock) = event.lock() else { return };
    let write = |metric, value, labels: &[_]| write(instruments, &lock, metric, value, labels);
    let record_hold_end = |outcome, held: &Duration| {
        let held = held.as_secs_f64();
        write(Metric::HeldLocks, -1.0, &[]);
        write(Metric::HoldDuration, held, &[(OUTCOME, Some(outcome))]);
    };

    // Every end of a request counts here, including a grant, which also starts a hold below.
    if let Some(end) = request_end(event) {
        let labels = [(OUTCOME, Some(end.outcome)), (ERROR_TYPE, end.error_type)];
        write(Metric::PendingRequests, -1.0, &[]);
        write(Metric::AcquireDuration, end.waited.as_secs_f64(), &labels);
    }

    match event {
        Event::Acquired { .. } => write(Metric::HeldLocks, 1.0, &[]),
        Event::Renewed {
            delay, interval, ..
        } if delay > interval => write(Metric::LateRenewals, 1.0, &[]),
        Event::Released { held, .. } | Event::Dropped { held, .. } => {
            record_hold_end("released", held)
        }
        Event::Once {
            origin,
            error,
            last_success,
            ..
        } => {
            if let Some(Ok(time)) = last_success.map(|at| at.duration_since(UNIX_EPOCH)) {
                write(Metric::LastSuccess, time.as_secs_f64(), &[]);
            }
            let outcome = match origin {
                Some(Origin::Ran) => "ran",
                Some(Origin::Stored) => "replayed",
                Some(Origin::RanNotStored) => "not_stored",
                None if matches!(error, Some(Error::Taken { .. })) => "in_progress",
                None if error.is_some() => "no_result",
                None => "failed",
            };
            write(Metric::OnceCalls, 1.0, &[(ONCE_OUTCOME, Some(outcome))]);
        }
        &Event::Unattended { change, .. } => write(Metric::UnattendedHandlers, change.into(), &[]),
        Event::WorkFailed { .. } => write(Metric::WorkFailures, 1.0, &[]),
        Event::Abandoned { held, .. } => record_hold_end("abandoned", held),
        Event::Lost { lost, held, .. } => {
            record_hold_end("lost", held);
            let cause = cause_label(&lost.cause);
            write(Metric::Losses, 1.0, &[(LOSS_CAUSE, Some(cause))]);
        }
        _ => {}
    }
}

/// Writes a metric, and adds the labels that all metrics have.
fn write(
    instruments: &impl Instruments,
    lock: &ObservedLock<'_>,
    metric: Metric,
    value: f64,
    labels: &[([&'static str; 2], Option<&'static str>)],
) {
    let common_labels = [(STORE, Some(lock.store())), (LOCK_NAME, lock.metric_name())];
    let labels = common_labels.iter().chain(labels);
    let labels = labels.filter_map(|(names, value)| Some((*names, (*value)?)));
    instruments.write(metric, value, labels);
}

fn cause_label(cause: &Cause) -> &'static str {
    match cause {
        Cause::Expired { .. } => "expired",
        Cause::MaxHold => "max_hold",
        Cause::TimeLimit => "time_limit",
        Cause::Replaced => "replaced",
        Cause::Gone => "gone",
        Cause::Forced => "forced",
        Cause::Closed => "closed",
        Cause::ClockWentBack => "clock_went_back",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_that_went_back_has_its_own_label() {
        assert_eq!(cause_label(&Cause::ClockWentBack), "clock_went_back");
    }
}
