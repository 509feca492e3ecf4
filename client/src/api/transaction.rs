//! The time limit and the telemetry of locks on the caller's own database connection.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure_core::config::Wait;
use tenure_core::error::{ConnectionFault, Failure, StoreFault};
use tenure_core::internal::unescaped_text;
use tenure_core::leases::Holder;

use crate::observers::observer::{Event, Observer};
use crate::observers::reporter::Reporter;
use crate::types::error::Error;

/// The options of a transaction lock. Pass them to `transaction::lock_with` of your database.
///
/// ```
/// # use tenure_client as tenure;
/// use std::time::Duration;
/// use tenure::TransactionLockOptions;
///
/// let options = TransactionLockOptions::new().wait(Duration::from_secs(2));
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
#[non_exhaustive]
pub struct TransactionLockOptions {
    wait: Wait,
    metric_name: Option<&'static str>,
    observers: Vec<Arc<dyn Observer>>,
    allows_repeatable_read: bool,
}

impl TransactionLockOptions {
    /// Returns options without a time limit and without observers.
    pub fn new() -> TransactionLockOptions {
        TransactionLockOptions::default()
    }

    /// Sets how long a request waits for a lock that is taken. Default: no limit.
    ///
    /// The database ends the wait, so this does not limit the wait for a server that is silent.
    pub fn wait(mut self, wait: impl Into<Wait>) -> TransactionLockOptions {
        self.wait = wait.into();
        self
    }

    /// Allows a lock in a transaction of PostgreSQL with `repeatable read`, which is refused by
    /// default. This suits a report that needs one snapshot, and locks only to run alone.
    ///
    /// Such a transaction may not see what the previous holder has committed. So the lock protects
    /// no decision that depends on its reads.
    pub fn allow_repeatable_read(mut self) -> TransactionLockOptions {
        self.allows_repeatable_read = true;
        self
    }

    /// Sets the [metric name](crate::LockOptions::metric_name), such as `order:{id}`.
    pub fn metric_name(mut self, name: &'static str) -> TransactionLockOptions {
        self.metric_name = Some(name);
        self
    }

    /// Adds an observer. It sees a [store](crate::ObservedLock::store) such as `postgres_transaction`.
    /// Every error of the driver reaches it as [`Error::Unavailable`].
    pub fn observe(mut self, observer: impl Observer + 'static) -> TransactionLockOptions {
        self.observers.push(Arc::new(observer));
        self
    }
}

/// Why `try_lock` or `lock_with` has not locked a name on your own connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransactionLockError<E> {
    /// Another session or transaction has the lock. Your transaction can continue.
    Taken,
    /// The error of the database driver.
    Driver(E),
}

impl<E> From<E> for TransactionLockError<E> {
    fn from(error: E) -> TransactionLockError<E> {
        TransactionLockError::Driver(error)
    }
}

impl<E: fmt::Display> fmt::Display for TransactionLockError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TransactionLockError::Taken => {
                f.write_str("another session or transaction has the lock")
            }
            TransactionLockError::Driver(error) => error.fmt(f),
        }
    }
}

impl<E: std::error::Error> std::error::Error for TransactionLockError<E> {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            TransactionLockError::Taken => None,
            TransactionLockError::Driver(error) => error.source(),
        }
    }
}

/// Turns the answer of a statement that does not wait into the result of `try_lock`.
///
/// # Errors
/// `Taken` unless the name is locked.
pub fn locked_or_taken<E>(is_locked: bool) -> Result<(), TransactionLockError<E>> {
    is_locked.ok_or(TransactionLockError::Taken)
}

/// Measures how long a lock on your own connection is held. **Dropping it releases nothing.**
///
/// Tenure does not see your commit. So observers count the lock as held until this value is
/// dropped, and then receive [`Event::Dropped`].
#[non_exhaustive]
pub struct HoldTimer {
    reporter: Arc<Reporter>,
    acquired_at: Instant,
}

impl fmt::Debug for HoldTimer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lock = self.reporter.lock();
        f.debug_tuple("HoldTimer").field(&lock).finish()
    }
}

impl Drop for HoldTimer {
    fn drop(&mut self) {
        let lock = self.reporter.lock();
        let held = self.acquired_at.elapsed();
        self.reporter.report(&Event::Dropped { lock, held });
    }
}

/// One request for a lock on the caller's connection. The store waits for `next_wait_ms`, and
/// passes the result to `handle`, until that returns the outcome.
pub struct TransactionRequest {
    reporter: Arc<Reporter>,
    limit: Duration,
    started_at: Instant,
    has_ended: bool,
    allows_repeatable_read: bool,
}

impl TransactionRequest {
    /// Reports the start of a request.
    pub fn start(store: &'static str, name: &[u8], options: &TransactionLockOptions) -> Self {
        let mut reporter = Reporter::new(store, name, options.metric_name, &options.observers);
        reporter.report_start();
        TransactionRequest {
            reporter: Arc::new(reporter),
            limit: match options.wait {
                Wait::Now => Duration::ZERO,
                Wait::For(limit) => limit,
                Wait::Forever => Duration::MAX,
            },
            started_at: Instant::now(),
            has_ended: false,
            allows_repeatable_read: options.allows_repeatable_read,
        }
    }

    /// Returns whether the caller has set [`TransactionLockOptions::allow_repeatable_read`].
    pub fn allows_repeatable_read(&self) -> bool {
        self.allows_repeatable_read
    }

    /// Returns how long the next statement may wait, rounded up. 0 means that it must not wait.
    pub fn next_wait_ms(&self) -> u32 {
        wait_ms(self.limit.saturating_sub(self.started_at.elapsed()))
    }

    /// Takes whether a statement has got the lock. Returns `None` if the store must wait again.
    ///
    /// # Errors
    /// The error in `locked`, or `Taken` if the time is up.
    pub fn handle<E: fmt::Display>(
        &mut self,
        locked: Result<bool, E>,
    ) -> Result<Option<HoldTimer>, TransactionLockError<E>> {
        let reporter = &self.reporter;
        let waited = self.started_at.elapsed();
        let lock = reporter.lock();
        let report_failure = |error: &Error| {
            reporter.report(&Event::Failed {
                lock,
                error,
                waited,
            })
        };

        match &locked {
            Ok(true) => reporter.report(&Event::Acquired { lock, waited }),
            Ok(false) if waited < self.limit => return Ok(None),
            Ok(false) if self.limit.is_zero() => {
                reporter.report(&Event::HeldByOther {
                    lock,
                    holder: &Holder::UNKNOWN,
                    waited,
                });
            }
            Ok(false) => report_failure(&Error::Taken {
                holder: Holder::UNKNOWN,
            }),
            Err(error) => {
                let failure = Failure::Connection(ConnectionFault::Store(StoreFault::Io));
                let text = unescaped_text(None, &error.to_string().escape_debug().to_string());
                report_failure(&Error::from_failure(failure, Some(text)));
            }
        }

        // The observers know the outcome now, so `drop` must not report a cancellation.
        self.has_ended = true;
        if !locked? {
            return Err(TransactionLockError::Taken);
        }
        Ok(Some(HoldTimer {
            reporter: Arc::clone(reporter),
            acquired_at: Instant::now(),
        }))
    }
}

impl Drop for TransactionRequest {
    fn drop(&mut self) {
        if !self.has_ended {
            let lock = self.reporter.lock();
            let waited = self.started_at.elapsed();
            self.reporter.report(&Event::Cancelled { lock, waited });
        }
    }
}

fn wait_ms(time_left: Duration) -> u32 {
    /// Every database accepts this limit. Oracle has the lowest maximum, 32,766 s.
    const LONGEST: Duration = Duration::from_hours(9);
    time_left.min(LONGEST).as_nanos().div_ceil(1_000_000) as u32
}
