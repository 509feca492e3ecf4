//! The tests of this crate that can share a process.

mod api;
#[path = "../on/mod.rs"]
mod on;
mod stream;
