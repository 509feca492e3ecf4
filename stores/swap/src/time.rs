//! One type for each of the two clocks, so that their times cannot be mixed up.
//!
//! Both count whole microseconds. Their arithmetic saturates.

use std::ops::{Add, Sub};
use std::time::Duration;

use tenure_core::time::Tick;

/// A time on the client's monotonic clock.
///
/// Unlike a [`Tick`], it can precede the clock's epoch: a waiter can be older than this client.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(i64);

impl Moment {
    /// A time before every reading of the clock.
    pub(crate) const LONG_AGO: Moment = Moment(i64::MIN / 4);

    /// Returns the time from `earlier` to `self`, or zero if that is negative.
    pub(crate) fn saturating_since(self, earlier: Moment) -> Duration {
        Duration::from_micros(self.max(earlier).0.abs_diff(earlier.0))
    }
}

impl From<Tick> for Moment {
    fn from(tick: Tick) -> Moment {
        Moment(i64::try_from(tick.as_micros()).unwrap_or(i64::MAX))
    }
}

impl Add<Duration> for Moment {
    type Output = Moment;

    fn add(self, span: Duration) -> Moment {
        Moment(self.0.saturating_add_unsigned(micros(span)))
    }
}

impl Sub<Duration> for Moment {
    type Output = Moment;

    fn sub(self, span: Duration) -> Moment {
        Moment(self.0.saturating_sub_unsigned(micros(span)))
    }
}

/// A Unix time. Fences and the times of a [`Record`](tenure_core::record::Record) use this clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WallTime(u64);

impl WallTime {
    pub(crate) const EPOCH: WallTime = WallTime(0);
    /// The end of an entry that does not expire.
    pub(crate) const NEVER: WallTime = WallTime(u64::MAX);

    pub(crate) fn from_micros(micros: u64) -> WallTime {
        WallTime(micros)
    }

    pub(crate) fn as_micros(self) -> u64 {
        self.0
    }

    /// Returns the time from `earlier` to `self`, or zero if that is negative.
    pub(crate) fn saturating_since(self, earlier: WallTime) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for WallTime {
    type Output = WallTime;

    fn add(self, span: Duration) -> WallTime {
        WallTime(self.0.saturating_add(micros(span)))
    }
}

impl Sub<Duration> for WallTime {
    type Output = WallTime;

    fn sub(self, span: Duration) -> WallTime {
        WallTime(self.0.saturating_sub(micros(span)))
    }
}

/// Returns a duration in microseconds, saturating at `u64::MAX`.
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
