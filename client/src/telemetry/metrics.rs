//! The observer for the crate `metrics`.

use std::sync::Once;

use metrics::{counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};

use super::instruments::{
    Instruments, Label, Metric, record, record_connections, record_request_start,
};
use crate::observers::observer::{Event, LockContext, ObservedLock, Observer};

/// Writes [metrics](crate::telemetry#metrics) to the global recorder of the crate
/// [`metrics`](::metrics).
///
/// Install the recorder before the client connects. To use Tenure's Grafana dashboard, configure
/// histogram buckets in the Prometheus exporter. Without buckets, the exporter writes histograms as
/// summaries.
///
/// ```
/// # use tenure_client as tenure;
/// use tenure::{Config, telemetry};
///
/// let config = Config::from_url("redis://127.0.0.1")?.observe(telemetry::Metrics);
/// # Ok::<(), tenure::Error>(())
/// ```
#[derive(Clone, Copy, Debug)]
#[cfg(feature = "metrics")] // repeated, so that the reference of `tenure` shows it
pub struct Metrics;

impl Observer for Metrics {
    fn event(&self, event: &Event<'_>) {
        record(self, event);
    }

    fn request_started(&self, lock: &ObservedLock<'_>) -> Option<LockContext> {
        record_request_start(self, lock);
        None
    }

    fn connections_changed(&self, store: &'static str, change: i8) {
        record_connections(self, store, change);
    }
}

impl Instruments for Metrics {
    fn write(&self, metric: Metric, value: f64, labels: impl Iterator<Item = Label>) {
        static DESCRIBED: Once = Once::new();
        DESCRIBED.call_once(describe_all);

        let labels =
            labels.map(|([_, name], value)| metrics::Label::from_static_parts(name, value));
        let labels: Vec<metrics::Label> = labels.collect();
        let name = name(metric);
        match metric {
            Metric::AcquireDuration | Metric::HoldDuration => {
                histogram!(name, labels).record(value)
            }
            Metric::PendingRequests
            | Metric::HeldLocks
            | Metric::Connections
            | Metric::UnattendedHandlers => gauge!(name, labels).increment(value),
            Metric::LastSuccess => gauge!(name, labels).set(value),
            Metric::OnceCalls
            | Metric::Losses
            | Metric::LateRenewals
            | Metric::StalledTime
            | Metric::WorkFailures => counter!(name, labels).increment(1),
        }
    }
}

fn describe_all() {
    for metric in [Metric::AcquireDuration, Metric::HoldDuration] {
        describe_histogram!(name(metric), metric.help());
    }
    for metric in [
        Metric::PendingRequests,
        Metric::HeldLocks,
        Metric::Connections,
        Metric::LastSuccess,
        Metric::UnattendedHandlers,
    ] {
        describe_gauge!(name(metric), metric.help());
    }
    for metric in [
        Metric::OnceCalls,
        Metric::Losses,
        Metric::LateRenewals,
        Metric::StalledTime,
        Metric::WorkFailures,
    ] {
        describe_counter!(name(metric), metric.help());
    }
}

fn name(metric: Metric) -> &'static str {
    match metric {
        Metric::AcquireDuration => "tenure_lock_acquire_duration_seconds",
        Metric::HoldDuration => "tenure_lock_hold_duration_seconds",
        Metric::PendingRequests => "tenure_lock_pending",
        Metric::HeldLocks => "tenure_lock_active",
        Metric::Losses => "tenure_lock_losses_total",
        Metric::LateRenewals => "tenure_lock_late_renewals_total",
        Metric::Connections => "tenure_connections",
        Metric::StalledTime => "tenure_stalled_seconds_total",
        Metric::OnceCalls => "tenure_once_calls_total",
        Metric::LastSuccess => "tenure_once_last_success_timestamp_seconds",
        Metric::WorkFailures => "tenure_work_failures_total",
        Metric::UnattendedHandlers => "tenure_http_unattended",
    }
}
