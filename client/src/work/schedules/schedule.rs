//! [`Schedule`]: the settings of a job that runs in a loop.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use crate::work::periods::period::Period;

/// When [`Request::schedule`](crate::Request::schedule) runs and repeats its job. Needs the feature
/// `calendar`. A [`Period`] converts to a schedule with the defaults.
#[derive(Clone, Debug)]
#[must_use]
#[cfg(feature = "calendar")] // repeated, so that the reference of `tenure` shows it
pub struct Schedule {
    pub(super) period: Period,
    pub(super) attempts: u32,
    pub(super) retry_after: Duration,
    pub(super) start_within: Option<Duration>,
}

/// What a job is told about its run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[cfg(feature = "calendar")] // repeated, so that the reference of `tenure` shows it
pub struct ScheduledRun {
    /// The period that the run is for, from its scheduled time to the next one.
    pub period: Range<SystemTime>,
    /// The number of this run in its period, counted over all replicas. The first is 1.
    pub attempt: u32,
}

impl Schedule {
    /// Returns a schedule for one success in each period.
    pub fn new(period: Period) -> Schedule {
        Schedule {
            period,
            attempts: 5,
            retry_after: Duration::from_secs(30),
            start_within: None,
        }
    }

    /// Sets how often all replicas together start the job in one period. At least 1. Default: 5.
    pub fn attempts(mut self, limit: u32) -> Schedule {
        self.attempts = limit;
        self
    }

    /// Sets the pause after the first failure in a period. Default: 30 s.
    ///
    /// Further pauses double until they reach an hour. No pause takes more than half of the rest of
    /// its period, or less than a second. The replica that has failed waits half as long again, up
    /// to a minute more, so that a healthy one gets the next attempt.
    pub fn retry_after(mut self, pause: Duration) -> Schedule {
        self.retry_after = pause;
        self
    }

    /// Skips a period if its first run cannot begin within `limit` of the scheduled time. Retries
    /// can be later. At least 1 s.
    ///
    /// By default, a late start runs the current period at once. But a job with a cron expression
    /// that has neither a record nor a history skips a period that began over a minute before its
    /// loop.
    pub fn start_within(mut self, limit: Duration) -> Schedule {
        self.start_within = Some(limit);
        self
    }
}

impl From<Period> for Schedule {
    fn from(period: Period) -> Schedule {
        Schedule::new(period)
    }
}
