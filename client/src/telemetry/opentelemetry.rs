//! The observer for OpenTelemetry.

use opentelemetry::KeyValue;
use opentelemetry::metrics::{Counter, Gauge, Histogram, Meter, UpDownCounter};

use super::instruments::{
    Instruments, Label, Metric, record, record_connections, record_request_start,
};
use crate::observers::observer::{Event, LockContext, ObservedLock, Observer};

/// Writes [metrics](crate::telemetry#metrics) to an OpenTelemetry meter.
///
/// Your program must use the same version of OpenTelemetry as this crate. You pass the meter
/// explicitly, so that a version mismatch is a compile error. If the observer used the global
/// meter, a mismatch would go unnoticed and the metrics would be lost.
///
/// ```
/// # use tenure_client as tenure;
/// use tenure::{Config, telemetry};
///
/// let meter = opentelemetry::global::meter("my-service");
/// let config =
///     Config::from_url("redis://127.0.0.1")?.observe(telemetry::OpenTelemetry::new(&meter));
/// # Ok::<(), tenure::Error>(())
/// ```
#[derive(Clone, Debug)]
#[cfg(feature = "opentelemetry")] // repeated, so that the reference of `tenure` shows it
pub struct OpenTelemetry {
    acquire_duration: Histogram<f64>,
    hold_duration: Histogram<f64>,
    pending_requests: UpDownCounter<i64>,
    held_locks: UpDownCounter<i64>,
    connections: UpDownCounter<i64>,
    unattended_handlers: UpDownCounter<i64>,
    once_calls: Counter<u64>,
    last_success: Gauge<f64>,
    losses: Counter<u64>,
    late_renewals: Counter<u64>,
    stalled_time: Counter<u64>,
    work_failures: Counter<u64>,
}

/// The upper bounds of the histogram buckets, in seconds.
const DURATION_BUCKETS: [f64; 18] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0,
    300.0, 900.0, 3_600.0,
];

impl OpenTelemetry {
    /// Creates the instruments with this meter.
    pub fn new(meter: &Meter) -> OpenTelemetry {
        let histogram = |name, description| {
            let histogram = meter.f64_histogram(name).with_unit("s");
            let histogram = histogram.with_description(description);
            histogram.with_boundaries(DURATION_BUCKETS.to_vec()).build()
        };
        let gauge = |name, unit, description| {
            let gauge = meter.i64_up_down_counter(name).with_unit(unit);
            gauge.with_description(description).build()
        };
        let counter = |name, unit, description| {
            let counter = meter.u64_counter(name).with_unit(unit);
            counter.with_description(description).build()
        };

        OpenTelemetry {
            acquire_duration: histogram(
                "tenure.lock.acquire.duration",
                Metric::AcquireDuration.help(),
            ),
            hold_duration: histogram("tenure.lock.hold.duration", Metric::HoldDuration.help()),
            pending_requests: gauge(
                "tenure.lock.pending",
                "{request}",
                Metric::PendingRequests.help(),
            ),
            held_locks: gauge("tenure.lock.active", "{lock}", Metric::HeldLocks.help()),
            connections: gauge(
                "tenure.connections",
                "{connection}",
                Metric::Connections.help(),
            ),
            unattended_handlers: gauge(
                "tenure.http.unattended",
                "{handler}",
                Metric::UnattendedHandlers.help(),
            ),
            once_calls: counter("tenure.once.calls", "{call}", Metric::OnceCalls.help()),
            last_success: meter
                .f64_gauge("tenure.once.last_success.timestamp")
                .with_unit("s")
                .with_description(Metric::LastSuccess.help())
                .build(),
            losses: counter("tenure.lock.losses", "{loss}", Metric::Losses.help()),
            work_failures: counter(
                "tenure.work.failures",
                "{failure}",
                Metric::WorkFailures.help(),
            ),
            stalled_time: counter("tenure.stalled", "s", Metric::StalledTime.help()),
            late_renewals: counter(
                "tenure.lock.late_renewals",
                "{renewal}",
                Metric::LateRenewals.help(),
            ),
        }
    }
}

impl Observer for OpenTelemetry {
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

impl Instruments for OpenTelemetry {
    fn write(&self, metric: Metric, value: f64, labels: impl Iterator<Item = Label>) {
        let labels = labels.map(|([name, _], value)| KeyValue::new(name, value));
        let labels: Vec<KeyValue> = labels.collect();
        match metric {
            Metric::AcquireDuration => self.acquire_duration.record(value, &labels),
            Metric::HoldDuration => self.hold_duration.record(value, &labels),
            Metric::PendingRequests => self.pending_requests.add(value as i64, &labels),
            Metric::HeldLocks => self.held_locks.add(value as i64, &labels),
            Metric::Connections => self.connections.add(value as i64, &labels),
            Metric::UnattendedHandlers => self.unattended_handlers.add(value as i64, &labels),
            Metric::OnceCalls => self.once_calls.add(1, &labels),
            Metric::LastSuccess => self.last_success.record(value, &labels),
            Metric::StalledTime => self.stalled_time.add(1, &labels),
            Metric::WorkFailures => self.work_failures.add(1, &labels),
            Metric::Losses => self.losses.add(1, &labels),
            Metric::LateRenewals => self.late_renewals.add(1, &labels),
        }
    }
}
