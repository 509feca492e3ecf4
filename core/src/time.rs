//! Points in time ([`Tick`]), and when the driver has to call again ([`Deadline`]).
//!
//! This crate reads no clock. The driver passes the current `Tick` as `now` to every call that depends on time. The clock of the driver
//! must never go back, and must keep running while the computer is suspended. The driver also chooses the epoch: the point in time from
//! which ticks are counted.
//!
//! ```
//! use core::time::Duration;
//! use tenure_core::time::{Deadline, DeadlineReason, Tick};
//!
//! let start = Tick::from_micros(0);
//! let due = start + Duration::from_millis(3);
//! assert_eq!(due.saturating_since(start), Duration::from_millis(3));
//!
//! let deadline = Deadline::At(due, DeadlineReason::RenewDue).or_earlier(Deadline::Never);
//! assert!(!deadline.is_due(start));
//! assert!(deadline.is_due(due));
//! ```

use core::fmt;
use core::num::NonZeroU64;
use core::ops::{Add, Sub};
use core::time::Duration;

/// A point in time: microseconds since an epoch that the driver chose.
///
/// Do not compare the ticks of two drivers, because their epochs may differ. There is no conversion from `std::time::Instant`, because on
/// some systems `Instant` stops while the computer is suspended.
///
/// Additions and subtractions do not panic. If the result is out of range, it is [`Tick::MAX`] or [`Tick::ZERO`]. `Option<Tick>` takes
/// eight bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tick(NonZeroU64);

impl Tick {
    /// The earliest tick: the epoch itself.
    pub const ZERO: Tick = Tick(NonZeroU64::MIN);
    /// The latest tick, about 584,000 years after the epoch.
    pub const MAX: Tick = Tick(NonZeroU64::MAX);

    /// Returns the tick that is `micros` microseconds after the epoch. Zero is allowed.
    pub const fn from_micros(micros: u64) -> Tick {
        // The stored number is one higher, so that zero can represent `None`. This is why `Option<Tick>` takes only eight bytes.
        match NonZeroU64::new(micros.saturating_add(1)) {
            Some(n) => Tick(n),
            None => Tick::MAX,
        }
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

/// Returns the whole microseconds of a duration, at most `u64::MAX`.
pub(crate) const fn micros(span: Duration) -> u64 {
    // For a duration from `Duration::from_micros`, this `match` lets the compiler optimize away the conversion to `Duration` and back.
    match span.as_micros() {
        micros if micros > u64::MAX as u128 => u64::MAX,
        micros => micros as u64,
    }
}

/// The time at which the driver has to call `handle_timeout`, and the reason.
///
/// While there are outputs that the driver has not taken, the deadline is `Now`. Once the driver has taken all of them, the deadline is
/// `Never` or later than the current time. If the driver calls late, renewals and retries are late too, but a lost lock is never reported
/// as held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deadline {
    /// There are outputs that the driver has to take before it sleeps.
    Now,
    /// Call `handle_timeout` at this tick.
    At(Tick, DeadlineReason),
    /// There is nothing to do until the next input.
    Never,
}

impl Deadline {
    /// Returns the earlier of the two deadlines, or `self` if they are equal.
    #[must_use]
    pub fn or_earlier(self, other: Deadline) -> Deadline {
        match (self, other) {
            (Deadline::Now, _) | (_, Deadline::Never) => self,
            (_, Deadline::Now) | (Deadline::Never, _) => other,
            (Deadline::At(a, _), Deadline::At(b, _)) if b < a => other,
            (Deadline::At(..), Deadline::At(..)) => self,
        }
    }

    /// Returns whether the deadline has been reached at `now`.
    pub fn is_due(self, now: Tick) -> bool {
        match self {
            Deadline::Now => true,
            Deadline::At(at, _) => at <= now,
            Deadline::Never => false,
        }
    }

    /// Returns the tick until which the driver can sleep: `now` for `Now`, and `None` for `Never`.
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
    /// The next renewal of a held lock.
    RenewDue,
    /// The loss of a held lock, because no renewal has been confirmed in time.
    GiveUp,
    /// The next read of the key by a holder, or the next attempt of a waiter after a notification.
    ReadDue,
    /// The next attempt of a waiting request.
    Retry,
    /// The end of a request's wait.
    WaitEnds,
    /// The latest time for the reply to a release. If there is no reply by then, the release is reported as unconfirmed.
    ReleaseReplyOverdue,
    /// The next try to remove the tokens that a request or a lock has left on the server.
    CleanUpRetry,
    /// The time at which all tokens on the server have expired. After that, no clean-up is needed.
    CleanUpUnneeded,
    /// The latest time for a reply. If there is no reply by then, the client closes the connection.
    ReplyOverdue,
    /// The next try to connect.
    Reconnect,
}
