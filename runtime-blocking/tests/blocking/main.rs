//! The tests of this crate that can share a process. The others fork, or count open files.

mod api;
mod engine;
mod lock_set;
mod other_locks;
#[path = "../peer/mod.rs"]
mod peer;
mod schedule;
mod socket;
