//! A distributed lock for the processes of one machine, stored in an SQLite file. It needs no
//! server.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), tenure_client::Error> {
//! # let folder = tempfile::tempdir().unwrap();
//! # let path = folder.path().join("locks.db");
//! let locks = tenure::connect_config(&tenure::Config::in_file(path)).await?;
//! let lock = locks.acquire("nightly-report").await?;
//! // ... work while lock.is_held() ...
//! lock.release().await?;
//! locks.close().await;
//! # Ok(()) }
//! ```
//!
//! Most programs use `tenure::connect("sqlite:path")` instead, with the feature `sqlite` of the
//! crate `tenure`. The module [`transaction`] has locks that belong to a transaction on your own
//! connection.
//!
//! # The file
//!
//! The file and its folder are created if they are missing, and only their owner can access them.
//! Folders above that are not created. SQLite adds two files, with the endings `-wal` and `-shm`.
//!
//! Put the file on a local disk. On a network file system, the processes of different machines
//! would not see each other's locks. Do not delete or replace the file while locks are held,
//! because this releases all of them. Their holders learn of the loss within half a second.
//!
//! On Linux, the store refuses the network file systems that it knows, such as NFS, SMB and sshfs.
//! On Linux 5.8 and newer, it also refuses a file that is mounted alone into a container.
//!
//! If another program locks the file, requests wait for at most the reply timeout. With tokio and
//! smol, a background thread accesses the file, so that no task waits for the disk. With
//! `tenure::blocking`, the calling thread does.
//!
//! On a full disk, held locks can still be renewed and released, except on copy-on-write file
//! systems such as Btrfs and ZFS. A new request gets `Unavailable` if the file would have to grow.
//! If no process has the file open, opening it needs room as well.
//!
//! # Time
//!
//! Leases end by the clock of this machine. On Linux, they keep their length if that clock is set.
//! Elsewhere, they end earlier or later by the same amount. The client reports a step as
//! [`Event::ClockStepped`](tenure_client::Event::ClockStepped).
//!
//! # Forks
//!
//! A client works only in the process that created it. If the file was open when the process was
//! forked, the forked process cannot open it again, because SQLite does not support this. Programs
//! that the forked process starts with `exec` can open it.
//!
//! # Waiting
//!
//! SQLite does not notify clients of changes. While a request waits, its client checks for changes
//! 40 times a second, which takes a few microseconds each time. After a release, a waiter in
//! another client acquires the lock within about 25 ms, and a waiter in the same client at once.
//!
//! While locks are held, the client checks twice a second whether one was released by force.

mod clock;
mod disk;
mod error;
mod facts;
mod file;
mod forks;
mod identity;
mod place;
mod results;
mod sql;
mod store;
mod sweep;
mod table;
pub mod transaction;

use std::time::{SystemTime, UNIX_EPOCH};

use tenure_client::engine::{Engine, open_with};
use tenure_client::runtime::{Driver, Runtime};
use tenure_client::{Config, Error, Locks, Reason};

use clock::Machine;
use store::{Sqlite, WallClock};

/// The driver, in the version that [`transaction`] uses.
pub use rusqlite;

/// Creates locks that are stored in the file that `config` names. The caller must run the returned
/// driver.
///
/// The file is opened when the driver is first polled. [`Locks::ready`] returns the result.
///
/// # Errors
/// [`Error::Misconfigured`] if the settings name no file, or if a prefix, label, timeout or default
/// is invalid.
pub fn open<B: Runtime>(runtime: B, config: &Config) -> Result<(Locks, Driver), Error> {
    open_with(runtime, config, internal::engine(config)?)
}

/// Creates locks like [`open`], with another clock. `clock` returns Unix time in microseconds. This
/// is meant for tests in which the clock is set. All clients that share a file must use the same
/// clock.
///
/// ```
/// use std::sync::Arc;
/// use std::sync::atomic::{AtomicU64, Ordering};
/// use tenure::Config;
/// use tenure::runtime::TokioRuntime;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), tenure_client::Error> {
/// # let folder = tempfile::tempdir().unwrap();
/// # let path = folder.path().join("locks.db");
/// let wall = Arc::new(AtomicU64::new(1_800_000_000_000_000));
/// let clock = Arc::clone(&wall);
/// let clock = move || clock.load(Ordering::Relaxed);
/// let (locks, driver) =
///     tenure::sqlite::open_by_clock(TokioRuntime::new(), &Config::in_file(path), clock)?;
/// tokio::spawn(driver);
/// let lock = locks.lock("a").fenced().acquire().await?;
/// assert_eq!(lock.fence(), Some(1_800_000_000_000_000));
/// # Ok(()) }
/// ```
///
/// # Errors
/// Same as [`open`].
pub fn open_by_clock<B: Runtime>(
    runtime: B,
    config: &Config,
    clock: impl Fn() -> u64 + Send + 'static,
) -> Result<(Locks, Driver), Error> {
    let engine = engine_by(config, (Box::new(clock), None))?;
    open_with(runtime, config, engine)
}

fn engine_by(config: &Config, clocks: (WallClock, Option<Machine>)) -> Result<Sqlite, Error> {
    let Some(path) = config.file() else {
        let text =
            "these settings name no file: use Config::in_file, or a URL such as sqlite:locks.db";
        return Err(Error::Misconfigured(Reason::Input(text.into())));
    };
    let mut store = Sqlite::new(path, config.table(), clocks);
    store.creates_file = config.creates_tables();
    Ok(store)
}

/// Items that only the crates and tests of Tenure need. **Not for users.**
#[doc(hidden)]
pub mod internal {
    use super::{Config, Engine, Error, Machine, SystemTime, UNIX_EPOCH, engine_by};

    /// Creates the store itself, for tests that compare stores.
    ///
    /// # Errors
    /// Same as [`open`](crate::open).
    pub fn engine(config: &Config) -> Result<impl Engine + use<>, Error> {
        let wall = || {
            let since = SystemTime::now().duration_since(UNIX_EPOCH);
            since.map_or(0, |since| {
                u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
            })
        };
        engine_by(config, (Box::new(wall), Machine::read()))
    }
}
