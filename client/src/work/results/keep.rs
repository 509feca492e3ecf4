//! [`Keep`]: how long a run counts.

use std::sync::Arc;
use std::time::Duration;
#[cfg(feature = "calendar")]
use std::time::SystemTime;

use super::attempt::Attempt;
#[cfg(feature = "calendar")]
use crate::work::periods::period::Period;

/// How long a run counts: a [`Duration`] from the end of the work, or the rest of a `Period` of the
/// calendar.
#[derive(Clone, Debug)]
pub struct Keep {
    pub(crate) kind: KeepKind,
    /// The HTTP request that has given this value to its handler.
    #[cfg_attr(
        not(feature = "system"),
        expect(dead_code, reason = "only databases read it")
    )]
    pub(crate) attempt: Option<Arc<Attempt>>,
}

#[derive(Clone, Debug)]
pub(crate) enum KeepKind {
    For(Duration),
    #[cfg(feature = "calendar")]
    Period(Period),
    #[cfg(feature = "calendar")]
    PeriodAt(Period, SystemTime),
}

impl Keep {
    fn of(kind: KeepKind) -> Keep {
        Keep {
            kind,
            attempt: None,
        }
    }
}

/// Returns a time that also tells `once` in a transaction for which request it runs.
pub fn keep_for_attempt(time: Duration, attempt: Option<Arc<Attempt>>) -> Keep {
    Keep {
        kind: KeepKind::For(time),
        attempt,
    }
}

/// Chooses the period that contains `time`, whenever the call is made.
#[cfg(feature = "calendar")]
pub fn keep_for_period_at(period: Period, time: SystemTime) -> Keep {
    Keep::of(KeepKind::PeriodAt(period, time))
}

impl From<Duration> for Keep {
    fn from(time: Duration) -> Keep {
        Keep::of(KeepKind::For(time))
    }
}

#[cfg(feature = "calendar")]
impl From<Period> for Keep {
    fn from(period: Period) -> Keep {
        Keep::of(KeepKind::Period(period))
    }
}
