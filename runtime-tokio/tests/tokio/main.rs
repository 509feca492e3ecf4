//! Tests of the client on tokio. Only `stream.rs` is apart, because it handles a signal.

mod api;
mod blocked_workers;
mod custom_transport;
mod failures;
mod kit_paused;
mod large_work;
mod lead;
mod lock_set;
mod loops;
mod observer;
mod options;
mod other_locks;
mod own_lock;
mod shared;
mod stalls;
mod time;
mod withdrawals;
mod work;
