//! Tenure's lock client, which works with any async runtime and any store.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), tenure_client::Error> {
//! // In production: tenure_tokio::connect("redis://db1/").await?
//! let locks = tenure_tokio::memory();
//!
//! let lock = locks.acquire("report").await?;
//! assert!(lock.is_held());
//! lock.release().await?;
//! # Ok(()) }
//! ```
//!
//! This crate needs a runtime crate, such as `tenure-tokio`, to spawn tasks and open sockets. Most
//! programs use the crate `tenure`, which contains this crate and a runtime crate.
//!
//! # Locks
//!
//! - [`Locks`] acquires locks by name. [`Request`] and [`LockOptions`] set how long to wait
//!   ([`Wait`]), how long the lease is, and more.
//! - [`Lock`] is a guard: the lock is held until the guard is released or dropped, or the lock is
//!   lost. [`Held`] is a read-only view of the lock.
//! - [`RequestAll`] requests several locks together: all of them or none. The result is a
//!   [`LockSet`], a guard for all of them.
//! - [`Config`] has the settings of a client: where the server is, and the defaults for all locks.
//! - [`Capabilities`] says which options the store supports.
//! - [`once`] runs work once, and stores its result.
//! - [`fence`] protects data from a process that writes after it has lost its lock.
//!
//! # Errors
//!
//! - [`Error`] says what went wrong, such as [`Error::Taken`] for a lock that another holder has.
//!   [`Error::is_retryable`] says whether a retry can help.
//! - [`Lost`] and its [`Cause`] say why a lock was lost. [`RunError`] says what happened to the
//!   work of [`Request::run`].
//! - [`Reason`] has the details of an error: a [`ConfigError`], or a [`Failure`] such as a
//!   [`ServerError`] or a [`ConnectionFault`].
//!
//! # Observing and operating
//!
//! - [`telemetry`] writes metrics and traces. To write your own logs or metrics, implement
//!   [`Observer`], which receives every [`Event`].
//! - [`Locks::inspect`] shows who holds a lock ([`Inspection`]). [`Locks::list`] lists the locks
//!   and their holders ([`Listed`]).
//! - [`Locks::force_release`] releases a lock that another process holds. [`Locks::store_info`]
//!   shows what the server reports about itself.
//!
//! # For authors of stores and runtimes
//!
//! - [`engine`] lets you store locks in another database or service.
//! - [`runtime`] lets you run a client on another async runtime. [`system`] provides the clock and
//!   the random bytes that a runtime needs.

#![cfg_attr(docsrs, feature(doc_cfg))]
// No user selects this feature: `tls` and `tls-aws-lc` enable it.
#![cfg_attr(docsrs, doc(auto_cfg(hide(feature = "_tls"))))]

// Each of these folders imports only from those before it: see `tests/client/layers.rs`.
mod os;

mod types;

mod url;

mod net;

mod credentials;

mod observers;

mod config;

mod state;

mod api;

mod backends;

mod work;

// The public modules.
pub mod engine;
pub mod fence;
#[doc(hidden)]
pub mod internal;
pub mod once;
pub mod runtime;

pub use api::drain::Drained;
pub use api::inspection::{Inspection, Listed, Removed, StoreInfo};
pub use api::lock::{Held, Lock, Release, Released, WaitLost};
pub use api::lock_set::{LockSet, RequestAll};
pub use api::locks::{Acquire, Close, Locks, Ready, Request};
pub use api::queries::{ForceRelease, GetStoreInfo, Inspect, List};
pub use api::run::RunError;
pub use api::transaction::{HoldTimer, TransactionLockError, TransactionLockOptions};
pub use config::Config;
pub use credentials::value::Credentials;
#[cfg(feature = "_tls")]
#[cfg_attr(docsrs, doc(cfg(any(feature = "tls", feature = "tls-aws-lc"))))]
pub use net::tls::Tls;
pub use observers::clock_comparison::ClockStep;
pub use observers::observer::{Event, LockContext, ObservedLock, Observer};
pub use work::once::transaction_options::TransactionOnceOptions;

// Its path is the target of its logs, by which users filter.
#[cfg(any(feature = "metrics", feature = "opentelemetry", feature = "tracing"))]
pub mod telemetry;

#[cfg(feature = "system")]
pub use os::system;
pub use tenure_core::commands::Risk;
pub use tenure_core::config::{MAX_NAME_LENGTH, Wait};
pub use tenure_core::connection::{ServerInfo, ServerKind};
pub use tenure_core::error::{
    ConfigError, ConnectionFault, Failure, ServerError, StoreFault, UnsuitableServer,
};
pub use tenure_core::fence::FenceFault;
pub use tenure_core::lease::Cause;
pub use tenure_core::leases::Holder;
pub use tenure_core::queries::Warning;
pub use tenure_core::redis::NoNotifications;
pub use tenure_core::replicas::{Confirmed, Replicas, ReplicasFault};
pub use tenure_core::resp::ProtocolError;
pub use tenure_core::store::ErrorText;
pub use types::capabilities::Capabilities;
pub use types::error::{Error, Lost, Reason, ReleaseError};
pub use types::escape::escape;
pub use types::misuse::NotAFuture;
pub use types::options::LockOptions;
pub use types::token::OwnerToken;
pub use url::DatabaseUrl;
