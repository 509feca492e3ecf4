//! The observer for the crate `metrics`.

use metrics::{counter, gauge, histogram};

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
        let labels =
            labels.map(|([_, name], value)| metrics::Label::from_static_parts(name, value));
        let labels: Vec<metrics::Label> = labels.collect();
        match metric {
            Metric::AcquireDuration => {
                histogram!("tenure_lock_acquire_duration_seconds", labels).record(value);
            }
            Metric::HoldDuration => {
                histogram!("tenure_lock_hold_duration_seconds", labels).record(value);
            }
            Metric::PendingRequests => gauge!("tenure_lock_pending", labels).increment(value),
            Metric::HeldLocks => gauge!("tenure_lock_active", labels).increment(value),
            Metric::Connections => gauge!("tenure_connections", labels).increment(value),
            Metric::OnceCalls => counter!("tenure_once_calls_total", labels).increment(1),
            Metric::LastSuccess => {
                gauge!("tenure_once_last_success_timestamp_seconds", labels).set(value);
            }
            Metric::Losses => counter!("tenure_lock_losses_total", labels).increment(1),
            Metric::LateRenewals => {
                counter!("tenure_lock_late_renewals_total", labels).increment(1);
            }
        }
    }
}
