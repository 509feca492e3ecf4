//! Where periods begin and end. Times are Unix time in seconds, and `None` means that a time is
//! outside the calendar.

use std::ops::Range;
use std::sync::Arc;

use croner::Cron;
use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::tz::{Offset, TimeZone};

pub(crate) const HOUR: i64 = 3_600;
pub(crate) const DAY: i64 = 24 * HOUR;
/// 5 January 1970 was a Monday.
const FIRST_MONDAY: i64 = 4 * DAY;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// The length on the wall clock.
    Seconds(i64),
    Months(i64),
    Cron(Arc<Cron>),
    /// A cron expression whose hour is `*`. It follows real time when the clocks change.
    EveryHour(Arc<Cron>),
}

impl Rule {
    /// Returns the period that contains `time`.
    pub(crate) fn around(&self, time: i64, zone: &TimeZone) -> Option<Range<i64>> {
        if let Rule::EveryHour(_) = self {
            return Some(self.last_match(time, zone)?..self.next_match(time, zone)?);
        }
        let offset = offset_at(time, zone)?;
        let mut wall = self.on_the_wall(time + offset)?;
        if let Rule::Seconds(..=HOUR) = self {
            return Some(wall.start - offset..wall.end - offset);
        }
        // After a change of the clocks, the wall clock can show a time of another period.
        loop {
            let period = self.resolve(wall.start, zone)?..self.resolve(wall.end, zone)?;
            wall = match time {
                _ if time < period.start => self.on_the_wall(wall.start - 1)?,
                _ if time >= period.end => self.on_the_wall(wall.end)?,
                _ => return Some(period),
            };
        }
    }

    /// Returns when the wall clock last showed the start of a period, up to `time`.
    fn last_match(&self, mut time: i64, zone: &TimeZone) -> Option<i64> {
        loop {
            let offset = offset_at(time, zone)?;
            let start = self.on_the_wall(time + offset)?.start - offset;
            let change = zone
                .preceding(Timestamp::from_second(time + 1).ok()?)
                .next();
            match change.map(|it| it.timestamp().as_second()) {
                Some(change) if start < change => time = change - 1,
                _ => return Some(start),
            }
        }
    }

    /// Returns when the wall clock next shows the start of a period, after `time`.
    fn next_match(&self, mut time: i64, zone: &TimeZone) -> Option<i64> {
        loop {
            let offset = offset_at(time + 1, zone)?;
            let end = self.on_the_wall(time + offset)?.end - offset;
            let change = zone
                .following(Timestamp::from_second(time + 1).ok()?)
                .next();
            match change.map(|it| it.timestamp().as_second()) {
                Some(change) if change <= end => time = change - 1,
                _ => return Some(end),
            }
        }
    }

    /// Returns the period that begins at `start`, if one does.
    pub(crate) fn beginning_at(&self, start: i64, zone: &TimeZone) -> Option<Range<i64>> {
        let around = |time| self.around(time, zone).filter(|it| it.start == start);
        around(start).or_else(|| match self {
            // Two short periods overlap if the clocks change by a part of their length.
            Rule::Seconds(length @ ..=HOUR) => around(start + length - 1),
            _ => None,
        })
    }

    /// Like `around`, for a clock that never changes.
    fn on_the_wall(&self, wall: i64) -> Option<Range<i64>> {
        match self {
            Rule::Seconds(length) => {
                let is_weeks = length % (7 * DAY) == 0;
                let anchor = if is_weeks { FIRST_MONDAY } else { 0 };
                let start = wall - (wall - anchor).rem_euclid(*length);
                Some(start..start + length)
            }
            Rule::Months(count) => {
                let date = to_civil(wall)?;
                let month = (i64::from(date.year()) - 1970) * 12 + i64::from(date.month()) - 1;
                let first = month - month.rem_euclid(*count);
                Some(start_of_month(first)?..start_of_month(first + count)?)
            }
            Rule::Cron(cron) | Rule::EveryHour(cron) => {
                let time = to_civil(wall)?;
                let start = cron.find_previous_occurrence(&time, true).ok()?;
                let end = cron.find_next_occurrence(&time, false).ok()?;
                Some(from_civil(start)?..from_civil(end)?)
            }
        }
    }

    /// Returns when the wall clock first shows this time.
    fn resolve(&self, wall: i64, zone: &TimeZone) -> Option<i64> {
        let wall = to_civil(wall)?;
        let time = zone.to_timestamp(wall).ok()?;
        // A skipped time has moved by the length of the gap. Released clients store that start,
        // but cron starts the job as soon as the clocks have changed.
        if matches!(self, Rule::Cron(_)) && zone.to_datetime(time) != wall {
            let after = Timestamp::from_second(time.as_second() + 1).ok()?;
            return Some(zone.preceding(after).next()?.timestamp().as_second());
        }
        Some(time.as_second())
    }
}

fn offset_at(time: i64, zone: &TimeZone) -> Option<i64> {
    Some(
        zone.to_offset(Timestamp::from_second(time).ok()?)
            .seconds()
            .into(),
    )
}

/// January 1970 is month 0.
fn start_of_month(month: i64) -> Option<i64> {
    let year = i16::try_from(1970 + month.div_euclid(12)).ok()?;
    let date = Date::new(year, month.rem_euclid(12) as i8 + 1, 1).ok()?;
    from_civil(date.at(0, 0, 0, 0))
}

fn to_civil(wall: i64) -> Option<DateTime> {
    Some(Offset::UTC.to_datetime(Timestamp::from_second(wall).ok()?))
}

fn from_civil(time: DateTime) -> Option<i64> {
    Some(TimeZone::UTC.to_timestamp(time).ok()?.as_second())
}
