//! Locks for threads, without `async`.
//!
//! The methods are those of the async locks. Each client has one background thread, which renews
//! its locks.
//!
//! ```
//! # fn main() -> Result<(), tenure::Error> {
//! let locks = tenure::blocking::memory();
//! let sum = locks.request("ledger").run(|held| if held.is_held() { 42 } else { 0 })?;
//! assert_eq!(sum, 42);
//! # Ok(()) }
//! ```

// Otherwise the reference says that the methods of `Config` and other shared types need `blocking`.
#[cfg_attr(docsrs, doc(auto_cfg = false))]
pub use tenure_blocking::*;

use crate::open::connect_with;

/// Connects to the store that `url` names.
///
/// `tenure::connect` lists the URLs.
///
/// # Errors
/// Returns why the first attempt to connect failed, or [`Error::Misconfigured`] if the URL is
/// malformed or the system cannot start a thread.
///
/// ```
/// # fn main() -> Result<(), tenure::Error> {
/// let locks = tenure::blocking::connect("memory:")?;
/// let _lock = locks.try_acquire("a")?;
/// # Ok(()) }
/// ```
pub fn connect(url: &str) -> Result<BlockingLocks, Error> {
    connect_config(&Config::from_url(url)?)
}

/// Like [`connect`], with settings.
///
/// # Errors
/// See [`connect`].
pub fn connect_config(config: &Config) -> Result<BlockingLocks, Error> {
    let locks = connect_lazily(config)?;
    locks.ready()?;
    Ok(locks)
}

/// Like [`connect_config`], but does not wait for the server. For programs that must start even if
/// the server cannot be reached.
///
/// # Errors
/// Returns [`Error::Misconfigured`] if the settings cannot work or the system cannot start a
/// thread.
pub fn connect_lazily(config: &Config) -> Result<BlockingLocks, Error> {
    open_with(config, connect_with)
}
