//! The servers. Each has its own temporary folder, and ends with the process that started it.

#[cfg(feature = "databases")]
pub mod etcd;
#[cfg(feature = "databases")]
pub mod kubernetes;
#[cfg(feature = "databases")]
pub mod mysql;
#[cfg(feature = "databases")]
pub mod oracle;
#[cfg(feature = "databases")]
pub mod postgres;
#[cfg(feature = "redis")]
pub mod redis;
#[cfg(feature = "databases")]
pub mod sqlserver;
#[cfg(feature = "databases")]
mod stand_in;
