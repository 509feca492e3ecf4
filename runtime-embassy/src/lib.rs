//! Tenure's distributed locks for microcontrollers, on one Redis or Valkey server.
//!
//! This crate needs an allocator and `embassy-time`, but no standard library. It talks through any
//! [`Transport`] with the traits of `embedded-io-async`. The feature `net` adds `Tcp`, a transport
//! for `embassy-net`.
//!
#![cfg_attr(feature = "net", doc = concat!("```\n", include_str!("example.rs"), "```"))]
#![no_std]
#![cfg_attr(docsrs, feature(doc_cfg))]

extern crate alloc;

mod error;
mod lock;
mod locks;
mod pipe;
mod request;
#[cfg(feature = "net")]
mod tcp;
mod transport;

pub use error::Error;
pub use lock::Lock;
pub use locks::Locks;
pub use request::Request;
#[cfg(feature = "net")]
pub use tcp::Tcp;
pub use tenure_core::config::{LeaseConfig, Sharing, Wait};
pub use tenure_core::error::{ConfigError, Failure};
pub use tenure_core::lease::Cause;
pub use tenure_core::leases::{ErrorReport, Holder, Options};
pub use tenure_core::names::Names;
pub use tenure_core::redis::{ConnectionEvent, RedisConfig};
pub use tenure_core::store::ErrorText;
pub use transport::{Session, Transport};
