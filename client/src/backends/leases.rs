//! The client of an [`Engine`](crate::engine::Engine): its queue of calls, its worker, and when it
//! connects.

mod awaited_keys;
pub(crate) mod client;
pub(crate) mod engine_trait;
mod failed_writes;
pub(crate) mod login_gate;
mod pending;
mod policy;
pub(crate) mod postponed;
mod queue;
#[cfg(feature = "system")]
pub(crate) mod server_clock;
pub(crate) mod virtual_time;
