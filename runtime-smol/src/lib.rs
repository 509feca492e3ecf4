//! Distributed locks for smol, and for every other executor.
//!
//! Most programs use the crate `tenure` with its feature `smol`, which includes this crate and also
//! opens locks in files and databases.
//!
//! ```no_run
//! # async fn f() -> Result<(), tenure_client::Error> {
//! let locks = tenure_smol::connect("redis://127.0.0.1/").await?;
//! let lock = locks.acquire("nightly-report").await?;
//! // ... work while lock.is_held() ...
//! lock.release().await?;
//! locks.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Executors
//!
//! This crate uses the sockets and timers of the crate `async-io`, which work with every executor,
//! because `async-io` has a thread of its own to wake tasks. So nothing here panics because a
//! runtime is missing, and the driver can run anywhere:
//!
//! | where the driver runs | how |
//! |---|---|
//! | smol's global executor | [`connect`], [`connect_config`], [`connect_lazily`], [`memory`] (feature `smol`, on by default) |
//! | another executor | [`connect_on`] |
//! | in a future that you poll yourself | [`connect_with`] and [`memory_with`] with a [`SmolRuntime`] |
//! | async-std's executor | [`connect_on`]; async-std is no longer developed and recommends smol |
//!
//! The first request starts one thread for the process, which does the driver's work while its
//! executor is busy or blocked. Pass a driver from [`connect_with`] or [`memory_with`] to
//! [`watched`] for that.
//!
//! # Time
//!
//! Locks use the clock of the standard library. On Linux, that clock does not count the time during
//! which the machine was suspended, so [`SmolRuntime`] adds it.

#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod over;
mod stream;

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tenure_client::internal::Watch;
#[cfg(feature = "smol")]
use tenure_client::runtime::memory_with;
use tenure_client::runtime::{Driver, Endpoint, Runtime, Tick, Timer, connect_with};
use tenure_client::system::{self, Clock};
use tenure_client::{Config, Error, Locks};

pub use over::{SmolOver, SmolOverStream};
pub use stream::SmolStream;

/// Connects to the server that `url` names, and spawns the driver on smol's global executor.
///
/// The driver is the task that renews locks, reads replies and reconnects. You can call this
/// function on any executor, or in `block_on`.
///
/// The URL begins with `redis://`, `valkey://` or `redis+unix://`, or with `rediss://` or
/// `valkeys://` if the feature `tls` is enabled. [`Config::from_url`] describes user, password,
/// database and parameters.
///
/// # Errors
/// Returns why the first attempt to connect failed: [`Error::Unavailable`], [`Error::Denied`],
/// [`Error::Protocol`] or [`Error::Misconfigured`]. A malformed URL is also
/// [`Error::Misconfigured`].
///
/// # Cancellation
/// Dropping the future closes the client.
///
/// ```no_run
/// # fn main() -> Result<(), tenure_client::Error> {
/// smol::block_on(async {
///     let locks = tenure_smol::connect("redis://127.0.0.1/").await?;
///     let sum = locks.lock("ledger").run(|_held| async { 1 + 1 }).await?;
///     assert_eq!(sum, 2);
///     locks.close().await;
///     Ok(())
/// })
/// # }
/// ```
#[cfg(feature = "smol")]
pub async fn connect(url: &str) -> Result<Locks, Error> {
    connect_config(&Config::from_url(url)?).await
}

/// Like [`connect`], with settings.
///
/// # Errors
/// See [`connect`].
#[cfg(feature = "smol")]
pub async fn connect_config(config: &Config) -> Result<Locks, Error> {
    connect_on(config, spawn).await
}

/// Like [`connect_config`], but does not wait for the server. For programs that must start even if
/// the server cannot be reached.
///
/// Requests wait for the server as long as their options allow. [`Locks::ready`] waits for the
/// first attempt to connect.
///
/// # Errors
/// Returns [`Error::Misconfigured`] if the settings cannot work.
#[cfg(feature = "smol")]
pub fn connect_lazily(config: &Config) -> Result<Locks, Error> {
    open_with(config, connect_with, spawn)
}

/// Like [`connect_config`], on another executor. `spawn` receives the driver and must spawn it
/// there.
///
/// The driver must keep running after `spawn` has returned. If the handle of a task is dropped,
/// smol cancels the task, while async-std lets it run. So detach the task, or keep its handle.
///
/// # Errors
/// See [`connect`].
///
/// ```no_run
/// # async fn f() -> Result<(), tenure_client::Error> {
/// use tenure::Config;
///
/// let config = Config::from_url("redis://127.0.0.1/")?;
/// # let executor = smol::Executor::new();
/// let locks = tenure_smol::connect_on(&config, |driver| executor.spawn(driver).detach()).await?;
/// // With async-std:
/// let locks =
///     tenure_smol::connect_on(&config, |driver| drop(async_std::task::spawn(driver))).await?;
/// # Ok(()) }
/// ```
pub async fn connect_on(config: &Config, spawn: impl FnOnce(Driver)) -> Result<Locks, Error> {
    let locks = open_with(config, connect_with, spawn)?;
    locks.ready().await?;
    Ok(locks)
}

/// Like [`connect_on`], with a store of another crate, and without waiting for the store. `open` is
/// the function that opens the store, such as `tenure_sqlite::open`.
///
/// # Errors
/// Returns the errors of `open`.
///
/// ```
/// # smol::block_on(async {
/// use tenure::Config;
/// use tenure::runtime::memory_with;
///
/// let spawn = |driver| smol::spawn(driver).detach();
/// let locks = tenure::smol::runtime::open_with(&Config::in_memory(), memory_with, spawn)?;
/// let _lock = locks.try_acquire("a").await?;
/// # Ok::<(), tenure_client::Error>(()) }).unwrap();
/// ```
pub fn open_with(
    config: &Config,
    open: impl FnOnce(SmolRuntime, &Config) -> Result<(Locks, Driver), Error>,
    spawn: impl FnOnce(Driver),
) -> Result<Locks, Error> {
    let (locks, driver) = open(SmolRuntime::new(), config)?;
    spawn(watched(driver));
    Ok(locks)
}

/// Prepares a driver that you run yourself, so that its locks are renewed while its executor is busy
/// or blocked. Without this, they expire. [`SmolRuntime`] has an example.
pub fn watched(driver: Driver) -> Driver {
    Watch::of(&driver).start(());
    driver
}

/// Creates locks in the memory of this process, for tests. The driver runs on smol's global
/// executor.
///
/// Each call creates a separate store. Clones of a `Locks` share its store.
///
/// # Panics
/// Panics if the system has no random bytes.
///
/// ```
/// # smol::block_on(async {
/// let locks = tenure::smol::memory();
/// let lock = locks.try_acquire("a").await?;
/// assert!(matches!(locks.try_acquire("a").await, Err(tenure_client::Error::Taken { .. })));
/// lock.release().await?;
/// # Ok::<(), tenure_client::Error>(()) }).unwrap();
/// ```
#[cfg(feature = "smol")]
#[track_caller]
pub fn memory() -> Locks {
    match memory_config(&Config::in_memory()) {
        Ok(locks) => locks,
        // The default settings are valid, so the only possible error is that the system has no
        // random bytes.
        Err(error) => panic!("{error}"),
    }
}

/// Like [`memory`], with settings.
///
/// # Errors
/// Returns [`Error::Misconfigured`] if the prefix, the label or a default option is invalid.
#[cfg(feature = "smol")]
pub fn memory_config(config: &Config) -> Result<Locks, Error> {
    open_with(config, memory_with, spawn)
}

/// Spawns a driver on smol's global executor.
///
/// ```
/// # smol::block_on(async {
/// use tenure::Config;
/// use tenure::runtime::memory_with;
///
/// let (locks, driver) = memory_with(
///     tenure::smol::runtime::SmolRuntime::new(),
///     &Config::in_memory(),
/// )?;
/// tenure::smol::runtime::spawn(tenure::smol::runtime::watched(driver));
/// let _lock = locks.try_acquire("a").await?;
/// # Ok::<(), tenure_client::Error>(()) }).unwrap();
/// ```
#[cfg(feature = "smol")]
pub fn spawn(driver: Driver) {
    smol::spawn(driver).detach();
}

/// The [`Runtime`] for `async-io`. Use it with [`connect_with`] or [`memory_with`] to run the
/// driver on any executor.
///
/// Its clock is that of the standard library, and also counts the time during which the machine was
/// suspended. That time is how far the boot-time clock or the raw monotonic clock of the system,
/// whichever is further, has run ahead of the monotonic clock. The clock never goes back.
///
/// ```
/// use tenure::Config;
/// use tenure::runtime::memory_with;
/// use tenure::smol::runtime::{SmolRuntime, watched};
///
/// let (locks, driver) = memory_with(SmolRuntime::new(), &Config::in_memory())?;
/// let executor = smol::LocalExecutor::new();
/// let driving = executor.spawn(watched(driver));
/// smol::block_on(executor.run(async {
///     locks.acquire("a").await?.release().await?;
///     locks.close().await;
///     driving.await;
///     Ok::<(), tenure::Error>(())
/// }))?;
/// # Ok::<(), tenure_client::Error>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct SmolRuntime {
    clock: Arc<Clock>,
}

impl SmolRuntime {
    /// Creates a runtime whose clock starts now.
    pub fn new() -> SmolRuntime {
        SmolRuntime::default()
    }

    /// Creates a runtime that gets the suspended time from `suspended` instead of the system, for
    /// tests.
    ///
    /// `suspended` returns how long the machine was suspended since some fixed moment.
    ///
    /// ```
    /// use std::sync::Arc;
    /// use std::sync::atomic::{AtomicU64, Ordering};
    /// use std::time::Duration;
    /// use tenure::runtime::Runtime;
    ///
    /// let suspended = Arc::new(AtomicU64::new(0));
    /// let runtime = tenure::smol::runtime::SmolRuntime::with_suspended({
    ///     let suspended = Arc::clone(&suspended);
    ///     move || Duration::from_secs(suspended.load(Ordering::Relaxed))
    /// });
    /// let before = runtime.now();
    /// suspended.store(3600, Ordering::Relaxed);
    /// assert!(runtime.now().saturating_since(before) >= Duration::from_secs(3600));
    /// ```
    pub fn with_suspended(suspended: impl Fn() -> Duration + Send + Sync + 'static) -> SmolRuntime {
        SmolRuntime {
            clock: Arc::new(Clock::with_suspended(suspended)),
        }
    }
}

impl SmolRuntime {
    /// Uses connections that `dial` opens, such as a tunnel, a proxy, or a socket with special
    /// options. The clock and the timers stay the same.
    ///
    /// The client calls `dial` with the address of the server whenever it connects or reconnects.
    /// If `dial` takes longer than the [connect timeout](Config::connect_timeout), its future is
    /// dropped. An error of `dial` becomes [`Error::Unavailable`] with its text. If the settings
    /// enable TLS, the client encrypts the connection.
    ///
    /// After the client has given up a connection, no more bytes should arrive at the server. The
    /// client resets an `Async<TcpStream>` of `async-io`, and drops any other connection. If bytes
    /// arrive nevertheless, a released lock can become taken again for one lease. Two clients never
    /// hold it at the same time.
    ///
    /// Await [`Locks::close`] before the process exits. On such a connection, dropping the last
    /// handle does not wait for the releases.
    ///
    /// ```no_run
    /// use std::net::TcpStream;
    /// use async_io::Async;
    /// use tenure::Config;
    /// use tenure::runtime::connect_with;
    /// use tenure::smol::runtime::SmolRuntime;
    ///
    /// let runtime = SmolRuntime::new()
    ///     .over(|_endpoint| Async::<TcpStream>::connect(([127, 0, 0, 1], 7000)));
    /// let (locks, driver) = connect_with(runtime, &Config::from_url("redis://db.example/")?)?;
    /// smol::spawn(driver).detach();
    /// # Ok::<(), tenure_client::Error>(())
    /// ```
    pub fn over<D>(self, dial: D) -> SmolOver<D> {
        SmolOver::new(self, dial)
    }
}

impl Runtime for SmolRuntime {
    type Stream = SmolStream;
    type Timer = SmolTimer;

    fn dial(
        &self,
        endpoint: &Endpoint,
    ) -> impl Future<Output = io::Result<SmolStream>> + Send + 'static {
        SmolStream::dial(endpoint.clone())
    }

    fn timer(&self) -> SmolTimer {
        SmolTimer {
            clock: Arc::clone(&self.clock),
            timer: async_io::Timer::never(),
        }
    }

    fn now(&self) -> Tick {
        self.clock.now()
    }

    fn now_for_sending(&self) -> Tick {
        self.clock.now_for_sending()
    }

    fn entropy(&self, bytes: &mut [u8]) -> io::Result<()> {
        system::entropy(bytes)
    }

    fn driver_is_detached(&self) -> bool {
        // The threads of smol's global executor are detached.
        true
    }

    fn allows_stand_in(&self) -> bool {
        true
    }
}

/// A timer of `async-io`.
#[derive(Debug)]
pub struct SmolTimer {
    clock: Arc<Clock>,
    timer: async_io::Timer,
}

impl Timer for SmolTimer {
    fn set(mut self: Pin<&mut Self>, deadline: Tick) {
        let instant = self.clock.instant(deadline);
        self.timer.set_at(instant);
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.timer).poll(cx).map(drop)
    }
}
