//! Connects the shared state to a store: to Redis, to memory, or to an engine with leases or
//! sessions.

mod assemble;
pub(crate) mod connect;
pub(crate) mod leases;
pub(crate) mod memory;
mod redis;
pub(crate) mod sessions;
