//! Connects to the store that a URL names, on tokio.

use tenure_client::{Config, Error, Locks};

use crate::open::connect_with;

/// Connects to the store that `url` names, and spawns the driver on the current tokio runtime.
///
/// The driver is the task that renews locks, reads replies and reconnects.
///
/// | URL | store |
/// |---|---|
/// | `redis://`, `valkey://`, `redis+unix://` | Redis or Valkey |
/// | `redis+cluster://a,b`, `redis+sentinel://a,b,c/name` | a cluster, or the primary that sentinels name |
/// | `rediss://`, `valkeys://`, `rediss+cluster://`, `rediss+sentinel://` | the same with TLS. Needs the feature `tls-aws-lc` or `tls` |
/// | `sqlite:path`, `sqlite:///path` | an SQLite file, for the processes of one machine. Needs the feature `sqlite` |
/// | `postgres://`, `postgresql://` | a PostgreSQL database. Needs the feature `postgres` |
/// | `mysql://`, `mariadb://` | a MySQL or MariaDB database. Needs the feature `mysql` |
/// | `sqlserver://`, `oracle://` | a SQL Server or Oracle database. Needs the feature with the same name |
/// | `etcd://a,b,c` | an etcd cluster. Needs the feature `etcd` |
/// | `kubernetes://namespace` | the Leases of a namespace. Needs the feature `kubernetes` |
/// | `memory:` | a new store in memory for each call, for tests |
///
/// User, password and database are part of the URL, percent-encoded. Parameters follow after a `?`.
/// [`Config::from_url`] lists them.
///
/// A task of the current runtime renews the locks, until that runtime ends. While the runtime is
/// busy or blocked, a thread renews them instead.
///
/// # Errors
/// Returns why the first attempt to connect failed, or [`Error::Misconfigured`] if the URL is
/// malformed.
///
/// # Cancellation
/// Dropping the future closes the client.
///
/// # Panics
/// Panics outside a tokio runtime, or if its IO or time driver is not enabled.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
/// let locks = tenure::connect("memory:").await?;
/// let lock = locks.acquire("report").await?;
/// assert!(lock.is_held());
/// lock.release().await?;
/// # Ok(()) }
/// ```
pub async fn connect(url: &str) -> Result<Locks, Error> {
    connect_config(&Config::from_url(url)?).await
}

/// Like [`connect`], with settings made by [`Config::from_url`].
///
/// # Errors
/// See [`connect`].
///
/// # Panics
/// See [`connect`].
pub async fn connect_config(config: &Config) -> Result<Locks, Error> {
    let locks = connect_lazily(config)?;
    locks.ready().await?;
    Ok(locks)
}

/// Like [`memory`], with settings.
///
/// # Errors
/// Returns [`Error::Misconfigured`] if the prefix, the label or a default option is invalid.
///
/// # Panics
/// See [`memory`].
#[track_caller]
pub fn memory_config(config: &Config) -> Result<Locks, Error> {
    tenure_tokio::memory_config(config)
}

/// Like [`connect_config`], but does not wait for the server. For programs that must start even if
/// the server cannot be reached.
///
/// Requests wait for the server as long as their options allow. [`Locks::ready`] waits for the
/// first attempt to connect.
///
/// # Errors
/// Returns [`Error::Misconfigured`] if the settings cannot work.
///
/// # Panics
/// See [`connect`].
#[track_caller]
pub fn connect_lazily(config: &Config) -> Result<Locks, Error> {
    match config.store_kind() {
        "memory" => memory_config(config),
        _ => tenure_tokio::open_with(config, connect_with),
    }
}

/// Creates locks in the memory of this process, for tests of code that takes a [`Locks`].
///
/// Each call creates a separate store. Clones of a `Locks` share its store.
///
/// # Panics
/// Panics outside a tokio runtime, or if its time driver is not enabled.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
/// let locks = tenure::memory();
/// let first = locks.try_acquire("a").await?;
/// assert!(matches!(locks.try_acquire("a").await, Err(tenure::Error::Taken { .. })));
/// first.release().await?;
/// # Ok(()) }
/// ```
#[track_caller]
pub fn memory() -> Locks {
    tenure_tokio::memory()
}
