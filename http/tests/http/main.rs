//! Tests of the layers. Only `cost.rs` is apart, because it sets the global allocator.

mod answers;
mod common;
mod disconnects;
mod idempotency;
mod manual;
mod names;
mod options;
mod resets;
mod responses;
mod unattended;
mod uploads;
