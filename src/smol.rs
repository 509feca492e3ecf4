//! Locks for the runtime smol, and for every other executor together with the crate `async-io`.
//!
//! ```
//! # smol::block_on(async {
//! let locks = tenure::smol::connect("memory:").await?;
//! let lock = locks.acquire("report").await?;
//! assert!(lock.is_held());
//! lock.release().await?;
//! # Ok::<(), tenure::Error>(()) }).unwrap();
//! ```
//!
//! On another executor, such as that of async-std, use [`connect_on`].

use tenure_client::runtime::Driver;
use tenure_client::{Config, Error, Locks};
pub use tenure_smol::{memory, memory_config};

use crate::open::connect_with;

/// Runs a client with the sockets and timers of `async-io`, on any executor.
///
/// See [`crate::runtime`] for what you need to know.
pub mod runtime {
    pub use tenure_smol::{
        SmolOver, SmolOverStream, SmolRuntime, SmolStream, SmolTimer, open_with, spawn, watched,
    };
}

/// Connects to the store that `url` names, and spawns the driver on smol's global executor.
///
/// `tenure::connect` lists the URLs.
///
/// # Errors
/// Returns why the first attempt to connect failed, or [`Error::Misconfigured`] if the URL is
/// malformed.
///
/// # Cancellation
/// Dropping the future closes the client.
///
/// ```
/// # smol::block_on(async {
/// let locks = tenure::smol::connect("memory:").await?;
/// let _lock = locks.try_acquire("a").await?;
/// # Ok::<(), tenure::Error>(()) }).unwrap();
/// ```
pub async fn connect(url: &str) -> Result<Locks, Error> {
    connect_config(&Config::from_url(url)?).await
}

/// Like [`connect`], with settings.
///
/// # Errors
/// See [`connect`].
pub async fn connect_config(config: &Config) -> Result<Locks, Error> {
    connect_on(config, tenure_smol::spawn).await
}

/// Like [`connect_config`], but does not wait for the server. For programs that must start even if
/// the server cannot be reached.
///
/// # Errors
/// Returns [`Error::Misconfigured`] if the settings cannot work.
pub fn connect_lazily(config: &Config) -> Result<Locks, Error> {
    open_on(config, tenure_smol::spawn)
}

/// Like [`connect_config`], on another executor. `spawn` receives the driver and must spawn it
/// there.
///
/// [`tenure_smol::connect_on`] has examples.
///
/// # Errors
/// See [`connect`].
pub async fn connect_on(config: &Config, spawn: impl FnOnce(Driver)) -> Result<Locks, Error> {
    let locks = open_on(config, spawn)?;
    locks.ready().await?;
    Ok(locks)
}

fn open_on(config: &Config, spawn: impl FnOnce(Driver)) -> Result<Locks, Error> {
    tenure_smol::open_with(config, connect_with, spawn)
}
