//! Distributed locks for tokio.
//!
//! Most programs use the crate `tenure`, which includes this one and also opens locks in files and
//! databases.
//!
//! ```no_run
//! # async fn f() -> Result<(), tenure_client::Error> {
//! let locks = tenure_tokio::connect("redis://127.0.0.1/").await?;
//! let lock = locks.acquire("nightly-report").await?;
//! // ... work while lock.is_held() ...
//! lock.release().await?;
//! locks.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Time
//!
//! Locks use tokio's clock. So a test with paused time can wait for the end of a lease without
//! delay. On Linux, tokio's clock does not count the time during which the machine was suspended,
//! so [`TokioRuntime`] adds it.
//!
//! On a thread outside the runtime, tokio's clock cannot be paused. In a test with paused time,
//! `is_held` uses the real time there.

mod dial;
mod memory_runtime;
mod over;
mod stream;
mod task;

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tenure_client::runtime::{Driver, Endpoint, Runtime, Tick, Timer, connect_with, memory_with};
use tenure_client::system::{self, Clock, RunningClock};
use tenure_client::{Config, Error, Locks};
use tokio::time::Instant;

use memory_runtime::MemoryRuntime;
pub use over::{TokioOver, TokioOverStream, connect_over};
pub use stream::TokioStream;
use task::spawn;
pub use task::watched;

/// Connects to the server that `url` names, and spawns the driver on the current tokio runtime.
///
/// The driver is the task that renews locks, reads replies and reconnects. The first request starts
/// one thread for the process, which does that work while the runtime is busy or blocked. The
/// renewals stop when the runtime ends.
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
/// # Panics
/// Panics outside a tokio runtime, or if its IO or time driver is not enabled.
pub async fn connect(url: &str) -> Result<Locks, Error> {
    connect_config(&Config::from_url(url)?).await
}

/// Like [`connect`], with settings.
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
        _ => open_with(config, connect_with),
    }
}

/// Like [`connect_lazily`], with a store of another crate. `open` is the function that opens the
/// store, such as `tenure_sqlite::open`.
///
/// # Errors
/// Returns the errors of `open`.
///
/// # Panics
/// Panics outside a tokio runtime, or if its time driver is not enabled.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), tenure_client::Error> {
/// use tenure::Config;
/// use tenure::runtime::memory_with;
///
/// let locks = tenure::runtime::open_with(&Config::in_memory(), memory_with)?;
/// let _lock = locks.try_acquire("a").await?;
/// # Ok(()) }
/// ```
#[track_caller]
pub fn open_with(
    config: &Config,
    open: impl FnOnce(TokioRuntime, &Config) -> Result<(Locks, Driver), Error>,
) -> Result<Locks, Error> {
    let (locks, driver) = open(TokioRuntime::new(), config)?;
    spawn(driver);
    Ok(locks)
}

/// Creates locks in the memory of this process, for tests.
///
/// Each call creates a separate store. Clones of a `Locks` share its store.
///
/// With paused time, `tokio::time::sleep` executes every renewal that is due in the meantime.
/// `tokio::time::advance` skips them, as if the process had been suspended, so locks are lost. To
/// simulate a deleted key or a network failure, use the crate `tenure-sim`.
///
/// The periods of `once` follow the wall clock of the system, plus the time that tokio has skipped.
///
/// # Panics
/// Panics outside a tokio runtime, or if its time driver is not enabled.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), tenure_client::Error> {
/// let locks = tenure::memory();
/// let lock = locks.try_acquire("a").await?;
/// assert!(matches!(locks.try_acquire("a").await, Err(tenure_client::Error::Taken { .. })));
/// lock.release().await?;
/// # Ok(()) }
/// ```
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
///
/// # Panics
/// See [`memory`].
#[track_caller]
pub fn memory_config(config: &Config) -> Result<Locks, Error> {
    open_with(config, |runtime, config| {
        memory_with(MemoryRuntime(runtime), config)
    })
}

/// The [`Runtime`] for tokio. Use it with [`connect_with`] to run the driver on an executor or
/// `LocalSet` of your own. Pass the driver to [`watched`] before you spawn it.
///
/// Its clock is that of tokio, and also counts the time during which the machine was suspended.
/// That time is how far the boot-time clock or the raw monotonic clock of the system, whichever is
/// further, has run ahead of the monotonic clock. The clock never goes back.
#[derive(Clone, Debug)]
pub struct TokioRuntime {
    clock: Arc<Clock<Epoch>>,
}

impl TokioRuntime {
    /// Creates a runtime whose clock starts now.
    pub fn new() -> TokioRuntime {
        TokioRuntime::with_suspended(system::start_measuring_suspensions())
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
    /// let runtime = tenure::runtime::TokioRuntime::with_suspended({
    ///     let suspended = Arc::clone(&suspended);
    ///     move || Duration::from_secs(suspended.load(Ordering::Relaxed))
    /// });
    /// let before = runtime.now();
    /// suspended.store(3600, Ordering::Relaxed);
    /// assert!(runtime.now().saturating_since(before) >= Duration::from_secs(3600));
    /// ```
    pub fn with_suspended(
        suspended: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> TokioRuntime {
        TokioRuntime {
            clock: Arc::new(Clock::with_clocks(Epoch(Instant::now()), suspended)),
        }
    }
}

impl TokioRuntime {
    /// Uses connections that `dial` opens, with the same clock and timers.
    ///
    /// [`connect_over`] does this and also spawns the driver. To simulate a network, also use
    /// [`with_suspended`](TokioRuntime::with_suspended), so that a suspension of the real machine
    /// does not affect the simulated time.
    ///
    /// ```
    /// use std::time::Duration;
    /// use tenure::Config;
    /// use tenure::runtime::connect_with;
    /// use tenure::runtime::TokioRuntime;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), tenure_client::Error> {
    /// let runtime = TokioRuntime::with_suspended(|| Duration::ZERO);
    /// let runtime = runtime.over(|_endpoint| async {
    ///     let (mine, _theirs) = tokio::io::duplex(1024);
    ///     Ok(mine)
    /// });
    /// let (locks, driver) = connect_with(runtime, &Config::from_url("redis://simulated/")?)?;
    /// # drop((locks, driver));
    /// # Ok(()) }
    /// ```
    pub fn over<D>(self, dial: D) -> TokioOver<D> {
        TokioOver::new(self, dial)
    }
}

impl Default for TokioRuntime {
    fn default() -> TokioRuntime {
        TokioRuntime::new()
    }
}

impl Runtime for TokioRuntime {
    type Stream = TokioStream;
    type Timer = TokioTimer;

    fn dial(
        &self,
        endpoint: &Endpoint,
    ) -> impl Future<Output = io::Result<TokioStream>> + Send + 'static {
        TokioStream::dial(endpoint.clone())
    }

    fn timer(&self) -> TokioTimer {
        TokioTimer {
            clock: Arc::clone(&self.clock),
            sleep: Box::pin(tokio::time::sleep(Duration::ZERO)),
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

    fn allows_stand_in(&self) -> bool {
        true
    }
}

/// The time on tokio's clock at which the clock of a runtime started.
#[derive(Debug)]
struct Epoch(Instant);

impl RunningClock for Epoch {
    #[inline]
    fn elapsed(&self) -> Duration {
        // Tokio's own subtraction is not inlined.
        Instant::now()
            .into_std()
            .saturating_duration_since(self.0.into_std())
    }
}

/// A timer on tokio's clock.
#[derive(Debug)]
pub struct TokioTimer {
    clock: Arc<Clock<Epoch>>,
    sleep: Pin<Box<tokio::time::Sleep>>,
}

impl Timer for TokioTimer {
    fn set(mut self: Pin<&mut Self>, deadline: Tick) {
        // If the deadline is too far away for tokio, wait for a month. The driver then sets the
        // timer again.
        let month = Duration::from_hours(30 * 24);
        let Epoch(epoch) = self.clock.running_clock();
        let instant = epoch.checked_add(self.clock.running_time_at(deadline));
        let instant = instant.unwrap_or_else(|| Instant::now() + month);
        self.sleep.as_mut().reset(instant);
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.sleep.as_mut().poll(cx)
    }
}
