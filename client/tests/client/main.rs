//! The tests of this crate that can share a process.

mod dashboard;
mod engine;
mod layers;
mod sessions;
#[cfg(all(
    feature = "calendar",
    feature = "metrics",
    feature = "opentelemetry",
    feature = "tracing"
))]
mod telemetry;
