//! Points in time ([`Tick`]) and the driver's next wake-up time ([`Deadline`]).
//!
//! This crate never reads a clock. The driver passes the current `Tick` as `now` to every call that
//! depends on time. The clock of the driver must never go back, and must keep running while the
//! computer is suspended. The driver also chooses the epoch: the point in time from which ticks are
//! counted.
//!
//! ```
//! use core::time::Duration;
//! use tenure_core::time::{Deadline, DeadlineReason, Tick};
//!
//! let start = Tick::from_micros(0);
//! let due = start + Duration::from_millis(3);
//! assert_eq!(due, Tick::from_millis(3));
//! assert_eq!(due.saturating_since(start), Duration::from_millis(3));
//!
//! let deadline = Deadline::At(due, DeadlineReason::RenewalDue).or_earlier(Deadline::Never);
//! assert!(!deadline.is_due(start));
//! assert!(deadline.is_due(due));
//! ```

use core::fmt;
use core::num::NonZeroU64;
use core::ops::{Add, Sub};
use core::time::Duration;

/// A point in time: microseconds since an epoch that the driver chose.
///
/// Do not compare the ticks of two drivers, because their epochs may differ. There is no conversion
/// from `std::time::Instant`, because on some systems `Instant` stops while the computer is
/// suspended.
///
/// Additions and subtractions do not panic. If the result is out of range, it is [`Tick::MAX`] or
/// [`Tick::ZERO`]. `Option<Tick>` takes eight bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tick(NonZeroU64);

impl Tick {
    /// The earliest tick: the epoch itself.
    pub const ZERO: Tick = Tick(NonZeroU64::MIN);
    /// The latest tick, about 584,000 years after the epoch.
    pub const MAX: Tick = Tick(NonZeroU64::MAX);

    /// Returns the tick that is `micros` microseconds after the epoch.
    pub const fn from_micros(micros: u64) -> Tick {
        // Store `micros + 1`, which is never zero. The compiler can then use zero for `None`, so
        // `Option<Tick>` takes only eight bytes.
        Tick(NonZeroU64::MIN.saturating_add(micros))
    }

    /// Returns the tick that is `millis` milliseconds after the epoch.
    pub const fn from_millis(millis: u64) -> Tick {
        Tick::from_micros(millis.saturating_mul(1_000))
    }

    /// Returns the tick that is `elapsed` after the epoch.
    pub const fn from_duration(elapsed: Duration) -> Tick {
        Tick::from_micros(micros(elapsed))
    }

    /// Returns the number of microseconds since the epoch.
    pub const fn as_micros(self) -> u64 {
        self.0.get() - 1
    }

    /// Returns `self` minus `earlier`, or zero if the result would be negative.
    pub const fn saturating_since(self, earlier: Tick) -> Duration {
        Duration::from_micros(self.0.get().saturating_sub(earlier.0.get()))
    }
}

impl Add<Duration> for Tick {
    type Output = Tick;

    fn add(self, span: Duration) -> Tick {
        Tick(self.0.saturating_add(micros(span)))
    }
}

impl Sub<Duration> for Tick {
    type Output = Tick;

    fn sub(self, span: Duration) -> Tick {
        Tick::from_micros(self.as_micros().saturating_sub(micros(span)))
    }
}

impl fmt::Debug for Tick {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let micros = self.as_micros();
        write!(f, "{}.{:06}s", micros / 1_000_000, micros % 1_000_000)
    }
}

/// Converts a duration to whole microseconds, saturating at `u64::MAX`.
pub(crate) const fn micros(span: Duration) -> u64 {
    // With this `match`, the compiler can reduce `micros(Duration::from_micros(n))` to `n`.
    match span.as_micros() {
        micros if micros > u64::MAX as u128 => u64::MAX,
        micros => micros as u64,
    }
}

/// The time at which the driver has to call `handle_timeout`, and the reason.
///
/// `LeaseTable::deadline` returns `Now` while operations or events are waiting for the driver. Once
/// the driver has taken them all, the deadline is either `Never` or in the future. If the driver
/// misses a deadline, renewals and retries are delayed, but a lost lock is never reported as held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deadline {
    /// Operations or events are waiting. The driver must take them before it goes to sleep.
    Now,
    /// Call `handle_timeout` at this tick.
    At(Tick, DeadlineReason),
    /// There is nothing to do until the next input.
    Never,
}

impl Deadline {
    /// Returns the earlier of the two deadlines, or `self` if they are equal.
    #[must_use]
    #[inline]
    pub fn or_earlier(self, other: Deadline) -> Deadline {
        match (self, other) {
            (Deadline::Now, _) | (_, Deadline::Now) => Deadline::Now,
            (Deadline::At(at, _), Deadline::At(earlier, why)) if earlier < at => {
                Deadline::At(earlier, why)
            }
            (Deadline::At(at, why), _) | (_, Deadline::At(at, why)) => Deadline::At(at, why),
            (Deadline::Never, Deadline::Never) => Deadline::Never,
        }
    }

    /// Returns whether the deadline has been reached at `now`.
    pub fn is_due(self, now: Tick) -> bool {
        self.at(now).is_some_and(|at| at <= now)
    }

    /// Returns the tick at which the driver must wake up. Returns `now` for [`Deadline::Now`], and
    /// `None` for [`Deadline::Never`].
    pub fn at(self, now: Tick) -> Option<Tick> {
        match self {
            Deadline::Now => Some(now),
            Deadline::At(at, _) => Some(at),
            Deadline::Never => None,
        }
    }
}

/// The reason for a deadline. It is meant for logs and tests; a driver does not need it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum DeadlineReason {
    /// A held lock is due for renewal.
    RenewalDue,
    /// The client gives up a held lock, because no renewal was confirmed in time.
    GiveUp,
    /// The key may have changed. If the request holds the lock, it reads the key. If the request is
    /// waiting, it makes another attempt.
    KeyReadDue,
    /// A waiting request makes its next attempt.
    Retry,
    /// A waiting request times out.
    WaitTimeout,
    /// The reply to a release is overdue, so the client reports the release as unconfirmed.
    ReleaseReplyOverdue,
    /// The client tries again to remove leftover tokens from the server.
    CleanUpRetry,
    /// The request's leftover tokens have all expired on the server, so the client no longer needs
    /// to delete them.
    AllTokensExpired,
    /// A reply is overdue, so the client closes the connection.
    ReplyOverdue,
    /// The client tries to connect again.
    Reconnect,
}
