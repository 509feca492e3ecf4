//! The tests of this crate that can share a process. The others fork, or count open files.

mod api;
mod engine;
#[path = "../peer/mod.rs"]
mod peer;
mod schedule;
mod socket;
