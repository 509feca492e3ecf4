//! [`Keep`]: how long a run counts.

use std::time::Duration;
#[cfg(feature = "calendar")]
use std::time::SystemTime;

#[cfg(feature = "calendar")]
use crate::work::periods::period::Period;

/// How long a run counts: a [`Duration`] from the end of the work, or the rest of a `Period` of the
/// calendar.
#[derive(Clone, Debug)]
pub struct Keep(pub(crate) KeepKind);

#[derive(Clone, Debug)]
pub(crate) enum KeepKind {
    For(Duration),
    #[cfg(feature = "calendar")]
    Period(Period),
    #[cfg(feature = "calendar")]
    PeriodAt(Period, SystemTime),
}

/// Chooses the period that contains `time`, whenever the call is made.
#[cfg(feature = "calendar")]
pub fn keep_for_period_at(period: Period, time: SystemTime) -> Keep {
    Keep(KeepKind::PeriodAt(period, time))
}

impl From<Duration> for Keep {
    fn from(time: Duration) -> Keep {
        Keep(KeepKind::For(time))
    }
}

#[cfg(feature = "calendar")]
impl From<Period> for Keep {
    fn from(period: Period) -> Keep {
        Keep(KeepKind::Period(period))
    }
}
