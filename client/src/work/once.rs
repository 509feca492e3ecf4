//! Runs work once.

mod eviction;
mod methods;
pub(crate) mod plan;
pub(crate) mod request_key;
pub(crate) mod spawned;
#[cfg(feature = "system")]
pub(crate) mod tenant;
#[cfg(feature = "system")]
pub(crate) mod transaction;
pub(crate) mod transaction_options;
pub(crate) mod unused_lock;
