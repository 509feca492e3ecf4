//! [`Period`]: the days, months or scheduled times of the calendar in a time zone.

use std::ops::Range;
use std::str::FromStr;
use std::time::SystemTime;

use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use super::cron;
use super::rule::{DAY, HOUR, Rule};
use crate::types::error::Error;

const MAX_LENGTH: i64 = 366 * DAY;

/// A period of the calendar, for work that runs [once](crate::Request::once) in each. Needs the
/// feature `calendar`.
///
/// Days begin at midnight, and weeks on Monday. They follow the clock on the wall, so a day has 23
/// or 25 hours when summer time begins or ends. Periods of up to an hour always have their full
/// length. Several units count from the start of 1970: `6h` begins at 0, 6, 12 and 18 o'clock. The
/// default time zone is UTC.
///
/// A call belongs to the period in which it begins, by the clock of its host. Clocks that differ
/// by up to an hour cause no second run. If a job or its retries start near the boundary, give its
/// schedule to [`cron`](Period::cron).
///
/// All hosts need the same period and time zone. Observers are told of a
/// [`PeriodMismatch`](crate::once::PeriodMismatch).
///
/// ```
/// # use tenure_client as tenure;
/// use tenure::once::Period;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
/// # let locks = tenure_tokio::memory();
/// # async fn write_report() -> Result<(), tenure::Error> { Ok(()) }
/// let day = Period::days(1).in_time_zone("Europe/Berlin")?;
/// locks.once("report", day, |_held| write_report()).await?;
/// assert_eq!("15m".parse(), Ok(Period::minutes(15)));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg(feature = "calendar")] // repeated, so that the reference of `tenure` shows it
pub struct Period {
    pub(crate) rule: Rule,
    pub(crate) zone: TimeZone,
}

impl Period {
    /// Returns a period of this many minutes.
    pub fn minutes(count: u32) -> Period {
        Period::new(count, 60)
    }

    /// Returns a period of this many hours.
    pub fn hours(count: u32) -> Period {
        Period::new(count, HOUR)
    }

    /// Returns a period of this many days.
    pub fn days(count: u32) -> Period {
        Period::new(count, DAY)
    }

    /// Returns a period of this many weeks.
    pub fn weeks(count: u32) -> Period {
        Period::new(count, 7 * DAY)
    }

    /// Returns a period of this many months, at most 12. Three months are a quarter of the year.
    pub fn months(count: u32) -> Period {
        Period::in_utc(Rule::Months(count.into()))
    }

    /// Returns a period that lasts from one time of a cron expression to the next. The expression
    /// has the five fields of a crontab, such as `30 2 * * *`, or is a name such as `@daily`.
    /// `@every 5m` is a length.
    ///
    /// A time that summer time skips counts when the clocks change, and a repeated time counts only
    /// the first time. But if the hour is `*`, the periods follow real time. A call up to 30 s
    /// before a scheduled time belongs to the period that begins then. This allowance is at most a
    /// sixth of the period that ends.
    ///
    /// # Errors
    /// [`Error::Misconfigured`] with the name of the field, if the expression is wrong or never
    /// matches.
    pub fn cron(expression: &str) -> Result<Period, Error> {
        Ok(Period::in_utc(cron::parse(expression)?))
    }

    fn new(count: u32, unit: i64) -> Period {
        Period::in_utc(Rule::Seconds(i64::from(count) * unit))
    }

    fn in_utc(rule: Rule) -> Period {
        Period {
            rule,
            zone: TimeZone::UTC,
        }
    }

    /// Sets the time zone by its name, such as `Europe/Berlin`. The name `local` is the time zone
    /// of this host.
    ///
    /// # Errors
    /// [`Error::Misconfigured`] if the system does not know the time zone.
    pub fn in_time_zone(mut self, name: &str) -> Result<Period, Error> {
        self.zone = match name {
            "local" => TimeZone::try_system(),
            // A system can have only some zones, such as none of the older names.
            _ => TimeZone::get(name).or_else(|_| TimeZoneDatabase::bundled().get(name)),
        }
        .map_err(|_| {
            let name = name.escape_debug();
            Error::invalid_input(format!(
                "the time zone `{name}` is not known; use a name such as Europe/Berlin or UTC, and \
                 install tzdata"
            ))
        })?;
        Ok(self)
    }

    /// Returns the start and the end of the period that contains `time`, without the allowance for
    /// an [early start](Period::cron).
    ///
    /// # Errors
    /// [`Error::Misconfigured`] if the length is not valid, or `time` is thousands of years away.
    pub fn around(&self, time: SystemTime) -> Result<Range<SystemTime>, Error> {
        let time = Timestamp::try_from(time).map_err(|_| wrong_clock())?;
        let seconds = self.seconds_around(time.as_nanosecond().div_euclid(1_000_000_000) as i64)?;
        let time = |second| SystemTime::try_from(Timestamp::from_second(second).ok()?).ok();
        let (start, end) = time(seconds.start)
            .zip(time(seconds.end))
            .ok_or_else(wrong_clock)?;
        Ok(start..end)
    }

    /// Like `around`, in seconds of Unix time.
    pub(crate) fn seconds_around(&self, time: i64) -> Result<Range<i64>, Error> {
        self.check()?;
        self.rule.around(time, &self.zone).ok_or_else(wrong_clock)
    }

    fn check(&self) -> Result<(), Error> {
        match self.rule {
            Rule::Seconds(1..=MAX_LENGTH)
            | Rule::Months(1..=12)
            | Rule::Cron(_)
            | Rule::EveryHour(_) => Ok(()),
            _ => Err(Error::invalid_input(
                "a period must be between 1 minute and 366 days, or 12 months",
            )),
        }
    }
}

fn wrong_clock() -> Error {
    Error::invalid_input("the time is outside the calendar; check the clock of this host")
}

/// Parses a whole number with the unit `m`, `h`, `d`, `w` or `mo`, such as `1d`, or a
/// [cron expression](Period::cron).
impl FromStr for Period {
    type Err = Error;

    fn from_str(text: &str) -> Result<Period, Error> {
        // Two words, such as `1 day`, are meant as a length.
        if text.contains(['@', '*']) || text.split_whitespace().count() > 2 {
            return Period::cron(text);
        }
        let count = text.trim_end_matches(char::is_alphabetic);
        let period = match (count.parse(), &text[count.len()..]) {
            (Ok(count), "m") => Period::minutes(count),
            (Ok(count), "h") => Period::hours(count),
            (Ok(count), "d") => Period::days(count),
            (Ok(count), "w") => Period::weeks(count),
            (Ok(count), "mo") => Period::months(count),
            _ => {
                return Err(Error::invalid_input(
                    "a period is a whole number with the unit m (minutes), h (hours), d (days), w \
                     (weeks) or mo (months), or a cron expression such as '30 2 * * *'",
                ));
            }
        };
        period.check().map(|()| period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(time: &str) -> i64 {
        time.parse::<Timestamp>().unwrap().as_second()
    }

    #[test]
    fn periods_follow_the_calendar_of_their_time_zone() {
        for (period, zone, now, start) in [
            ("1d", "UTC", "2015-06-01T23:59:59Z", "2015-06-01T00:00Z"),
            ("1w", "UTC", "2015-12-27T12:00Z", "2015-12-21T00:00Z"),
            (
                "1h",
                "Asia/Kolkata",
                "2015-06-01T10:10Z",
                "2015-06-01T09:30Z",
            ),
            (
                "1d",
                "Europe/Berlin",
                "2015-03-29T23:59+02",
                "2015-03-29T00:00+01",
            ),
            (
                "1d",
                "Europe/Berlin",
                "2015-10-25T23:59+01",
                "2015-10-25T00:00+02",
            ),
            (
                "6h",
                "Europe/Berlin",
                "2015-10-25T05:59+01",
                "2015-10-25T00:00+02",
            ),
            (
                "1h",
                "Europe/Berlin",
                "2015-10-25T02:30+02",
                "2015-10-25T02:00+02",
            ),
            (
                "1h",
                "Europe/Berlin",
                "2015-10-25T02:30+01",
                "2015-10-25T02:00+01",
            ),
            // This day has no midnight.
            (
                "1d",
                "America/Havana",
                "2015-03-08T12:00-04",
                "2015-03-08T01:00-04",
            ),
        ] {
            let period = period
                .parse::<Period>()
                .unwrap()
                .in_time_zone(zone)
                .unwrap();
            assert_eq!(
                period.seconds_around(second(now)).unwrap().start,
                second(start),
                "{period:?} at {now}"
            );
        }
    }

    #[test]
    fn wrong_periods_and_time_zones_are_refused() {
        for text in ["", "1", "d", "0d", "1.5h", "30s", "-1d", "367d", "1 d"] {
            assert!(text.parse::<Period>().is_err(), "{text}");
        }
        assert!(Period::days(0).seconds_around(0).is_err());
        let error = Period::days(1).in_time_zone("Europe/Berlinn").unwrap_err();
        assert!(error.to_string().contains("`Europe/Berlinn`"));
    }
}
