//! [`Span`]: the period to which a call belongs, and how stored runs relate to it. Times are Unix
//! time in seconds.

use std::fmt;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;

use super::period::Period;
use super::rule::{DAY, HOUR, Rule};
use crate::types::error::Error;
use crate::types::outcome::PeriodMismatch;

/// How early a scheduled start may be. It is less than a minute, so that a retry that cron starts
/// in the last minute of a period stays in it.
const MAX_EARLY_START: i64 = 30;
/// Zones differ by at least a quarter of an hour.
const MAX_START_DELAY: Duration = Duration::from_mins(5);
/// A record that is further in the future causes a warning.
const MAX_CLOCK_LEAD: i64 = 5 * 60;
/// How much a change of the clocks can shorten the time for which a record is kept.
const MAX_SHORTENING: i64 = 2 * HOUR;

/// One period, such as 4 January in Berlin.
#[derive(Clone, Debug)]
pub struct Span {
    period: Period,
    times: Range<i64>,
}

/// The times in the record of a run.
pub(crate) struct StoredTimes {
    pub(crate) period_start: i64,
    pub(crate) at: i64,
    pub(crate) kept_until: i64,
}

impl Span {
    /// Returns the period that contains this Unix time in seconds.
    ///
    /// # Errors
    /// See [`Period::around`].
    pub fn around(period: &Period, time: i64) -> Result<Span, Error> {
        Ok(Span {
            period: period.clone(),
            times: period.seconds_around(time)?,
        })
    }

    /// Returns the period of a call that is made now.
    pub(crate) fn of_call(period: &Period, now: i64) -> Result<Span, Error> {
        let span = Span::around(period, now)?;
        let Range { start, end } = span.times;
        match period.rule {
            Rule::Cron(_) | Rule::EveryHour(_)
                if end - now <= MAX_EARLY_START.min((end - start) / 6) =>
            {
                Span::around(period, end)
            }
            _ => Ok(span),
        }
    }

    pub(crate) fn start_ms(&self) -> u64 {
        self.times.start.max(0) as u64 * 1_000
    }

    /// Returns for how many seconds to keep a run.
    pub(crate) fn keep(&self) -> u64 {
        keep(&self.times) as u64
    }

    /// Returns the start as a local time with its offset, such as `2027-01-04T02:30:00+01:00`.
    pub fn start_text(&self) -> String {
        self.text(self.times.start)
    }

    /// Returns the end, in the same form as the start.
    pub fn end_text(&self) -> String {
        self.text(self.times.end)
    }

    /// Returns the name of the time zone.
    pub fn zone_name(&self) -> &str {
        self.period.zone.iana_name().unwrap_or("local time")
    }

    fn text(&self, second: i64) -> String {
        let time = Timestamp::from_second(second).unwrap_or(Timestamp::MAX);
        let offset = self.period.zone.to_offset(time);
        time.display_with_offset(offset).to_string()
    }

    /// Returns whether a run by another calendar counts for this period.
    pub(crate) fn is_met_by_foreign(&self, run: &StoredTimes) -> bool {
        let start = self.times.start;
        // A host further east can finish its run before this period begins.
        let is_nearest = |before: Range<i64>| 2 * run.period_start >= before.start + start;
        self.is_foreign(run)
            && (run.at >= start || self.period.seconds_around(start - 1).is_ok_and(is_nearest))
    }

    pub(crate) fn mismatch(&self, run: &StoredTimes, now: i64) -> Option<PeriodMismatch> {
        if run.period_start >= self.times.end && run.at > now + MAX_CLOCK_LEAD {
            return Some(PeriodMismatch::Clock);
        }
        let is_recent = run.kept_until >= self.times.start;
        (is_recent && self.is_foreign(run)).then_some(PeriodMismatch::Calendar)
    }

    fn is_foreign(&self, run: &StoredTimes) -> bool {
        let Period { rule, zone } = &self.period;
        // A week begins together with a day, but its record is kept for longer.
        rule.beginning_at(run.period_start, zone)
            .is_none_or(|own| run.kept_until - run.at > keep(&own) + MAX_SHORTENING)
    }
}

/// Returns whether the period has a cron expression, and cron could have started a job for it now.
pub fn is_near_cron_time(period: &Period, now: SystemTime) -> bool {
    let margin = Duration::from_secs(MAX_EARLY_START as u64);
    let began_at = period.around(now + margin).map(|it| it.start);
    matches!(period.rule, Rule::Cron(_) | Rule::EveryHour(_))
        && began_at.is_ok_and(|at| now < at + MAX_START_DELAY)
}

/// A record outlives its period, for hosts whose clocks are behind.
fn keep(period: &Range<i64>) -> i64 {
    let length = period.end - period.start;
    length + length.clamp(2 * HOUR, DAY)
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let zone = self.zone_name();
        write!(
            f,
            "from {} to {} ({zone})",
            self.start_text(),
            self.end_text()
        )
    }
}
