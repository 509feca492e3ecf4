//! What tests and benchmarks share: real servers, a relay that injects faults, and a witness.
//!
//! The checks share no code with the library, which is used only through its public API.
//!
//! Tests can run in parallel: there are no fixed ports and no shared folders. Everything that a
//! test starts ends with the test.

#![forbid(unsafe_code)]

#[cfg(feature = "client")]
mod attempts;
#[cfg(feature = "redis")]
pub mod busy;
#[cfg(feature = "redis")]
pub mod certificates;
#[cfg(feature = "databases")]
pub mod clients;
pub mod dropping;
#[cfg(feature = "redis")]
pub mod engine;
mod environment;
mod folder;
pub mod frames;
pub mod installed;
mod machine;
mod port;
#[cfg(unix)]
pub mod process;
pub mod proxy;
#[cfg(feature = "databases")]
pub mod race;
#[cfg(feature = "redis")]
pub mod refuser;
#[cfg(unix)]
pub mod retry;
mod seeds;
pub mod servers;
mod snapshot;
#[cfg(feature = "redis")]
mod stalls;
pub mod wait;
mod windows;
#[cfg(feature = "redis")]
pub mod witness;

use std::sync::{Mutex, MutexGuard, PoisonError};

#[cfg(feature = "client")]
pub use attempts::Attempted;
#[cfg(feature = "redis")]
pub use certificates::{Authority, CertifiedKey};
pub use environment::clean_command;
pub use folder::Folder;
pub use installed::ServerVersion;
pub use machine::{has_ipv6, leave_out};
pub use port::free_address;
pub use proxy::{Cut, Proxy, Side};
pub use seeds::{ALL_SEEDS_VARIABLE, runs_all_seeds, seeds};
#[cfg(feature = "redis")]
pub use servers::redis::{
    Server,
    client::{Client, Reply},
    cluster::Cluster,
    fake::{Handshake, Hello, ReceivedCommand, ScriptedReply, ScriptedServer},
    model::Model,
    monitor::{ExecutedCommand, Monitor},
    sentinels::Sentinels,
    tenure::{CommandLog, Observed, Recorder, TestClient, key_of},
};
pub use snapshot::assert_snapshot;
#[cfg(feature = "redis")]
pub use stalls::Stalls;
pub use wait::{eventually, out_of_time, wait_until};
pub use windows::saved_on_windows;

/// Any error in a test.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
