//! What tests and benchmarks share: real servers, a relay that injects faults, and a witness.
//!
//! The checks share no code with the library, which is used only through its public API.
//!
//! Tests can run in parallel: there are no fixed ports and no shared folders. Everything that a test starts ends with the test.

#![forbid(unsafe_code)]

#[cfg(feature = "redis")]
pub mod certificates;
#[cfg(feature = "databases")]
pub mod clients;
pub mod frames;
#[cfg(feature = "databases")]
mod guarded;
pub mod installed;
pub mod process;
#[cfg(feature = "databases")]
pub mod processes;
pub mod proxy;
pub mod servers;
#[cfg(feature = "databases")]
pub mod witness;

#[cfg(feature = "redis")]
pub use certificates::{Authority, CertifiedKey};
pub use installed::ServerVersion;
pub use proxy::{Cut, Proxy, Side};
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

/// Any error in a test.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Polls until the condition is true. Returns `false` on timeout.
pub fn eventually(within: std::time::Duration, mut condition: impl FnMut() -> bool) -> bool {
    let until = std::time::Instant::now() + within;
    loop {
        if condition() {
            return true;
        }
        if std::time::Instant::now() >= until {
            return false;
        }
        std::thread::sleep(std::time::Duration::from_millis(2));
    }
}

/// Polls until the condition is true. An error counts as `false`.
///
/// # Errors
/// After 30 s. The error names `what` was awaited, and the last result.
pub fn wait_until(
    what: &str,
    mut condition: impl FnMut() -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let until = std::time::Instant::now() + std::time::Duration::from_secs(30);
    loop {
        match condition() {
            Ok(true) => return Ok(()),
            last if std::time::Instant::now() >= until => {
                return Err(format!("waited in vain for {what}: {last:?}").into());
            }
            _ => std::thread::sleep(std::time::Duration::from_millis(10)),
        }
    }
}
