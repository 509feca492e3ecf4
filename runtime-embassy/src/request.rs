//! The settings of one request, and the two ways to make it.

use alloc::boxed::Box;
use core::pin::Pin;
use core::time::Duration;

use embassy_futures::select::{Either, select};
use tenure_core::leases::LeaseId;

use crate::{ConfigError, Error, LeaseConfig, Lock, Locks, Options, Wait};

/// A request for a lock. [`Locks::lock`] begins it.
#[derive(Clone, Copy, Debug)]
#[must_use = "a request does nothing without `run`, `acquire` or `.await`"]
pub struct Request<'a, 'n> {
    locks: &'a Locks,
    name: &'n [u8],
    timing: LeaseConfig,
    wait: Wait,
    options: Options,
    /// A pointer, so that only a program that calls `options` links the code for replicas.
    start: fn(&Request<'_, '_>) -> Result<LeaseId, ConfigError>,
}

impl<'a, 'n> Request<'a, 'n> {
    pub(crate) fn new(locks: &'a Locks, name: &'n [u8]) -> Self {
        Request {
            locks,
            name,
            timing: LeaseConfig::new(Duration::from_secs(30)),
            wait: Wait::Forever,
            options: Options::NONE,
            start: start::<false>,
        }
    }

    /// Sets how long the server keeps the lock without a renewal. Default: 30 s.
    ///
    /// Convert an `embassy_time::Duration` with `into()`.
    pub fn lease(self, lease: Duration) -> Self {
        self.timing(self.timing.lease(lease))
    }

    /// Sets the lease together with its other times, such as a minimum hold time.
    pub fn timing(self, timing: LeaseConfig) -> Self {
        Request { timing, ..self }
    }

    /// Sets how long to wait for the lock, and for a connection. Default: forever.
    pub fn wait(self, wait: impl Into<Wait>) -> Self {
        let wait = wait.into();
        Request { wait, ..self }
    }

    /// Asks for a [fencing token](Lock::fence), which is higher for each new holder.
    pub fn fenced(mut self) -> Self {
        self.options.fence_above.get_or_insert(0);
        self
    }

    /// Sets the kind of the lock, such as fair or shared. A fenced request stays fenced.
    pub fn options(self, mut options: Options) -> Self {
        options.fence_above = options.fence_above.or(self.options.fence_above);
        Request {
            options,
            start: start::<true>,
            ..self
        }
    }

    /// Acquires the lock and returns its guard. Dropping the future cancels the request.
    ///
    /// # Errors
    /// Any [`Error`] other than `Lost`.
    pub async fn acquire(self) -> Result<Lock<'a>, Error> {
        let id = (self.start)(&self)?;
        Lock::granted(self.locks, id).await
    }

    /// Acquires the lock, runs `work`, and releases the lock. The work is polled only while the
    /// lock is held, and is dropped before the release.
    ///
    /// # Errors
    /// [`Error::Lost`] if the lock was lost. The work may then have run in part, or to its end.
    /// After any other error, it has not started.
    pub async fn run<T>(self, work: impl AsyncFnOnce(&Lock<'a>) -> T) -> Result<T, Error> {
        let lock = self.acquire().await?;
        let ended = select(lock.no_longer_held(), async { work(&lock).await }).await;
        match ended {
            Either::First(()) => Err(Error::Lost(lock.lost().await)),
            Either::Second(value) => lock.release().await.map(|_| value),
        }
    }
}

/// Awaiting a request is the same as awaiting [`acquire`](Request::acquire), but allocates.
impl<'a: 'n, 'n> IntoFuture for Request<'a, 'n> {
    type Output = Result<Lock<'a>, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + 'n>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.acquire())
    }
}

fn start<const HAS_OPTIONS: bool>(request: &Request<'_, '_>) -> Result<LeaseId, ConfigError> {
    debug_assert!(HAS_OPTIONS || request.options.replicas.is_none());
    let replicas = if HAS_OPTIONS {
        request.options.replicas
    } else {
        None
    };
    let options = Options {
        replicas,
        ..request.options
    };
    let mut driver = request.locks.wake_driver();
    driver.acquire(request.name, request.timing, request.wait, options)
}
