//! What the store keeps of a run: `tr1:STATE:TIME:EXPIRY:PERIOD:LABEL`, a line feed, and the
//! result. `docs/internals/wire.md` describes the fields.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure_core::names::escape_text;
use tenure_core::store::Bytes;

use super::keep::{Keep, KeepKind};
use super::value::Value;
use crate::types::error::Error;
#[cfg(feature = "calendar")]
use crate::types::outcome::PeriodMismatch;
use crate::types::outcome::{MAX_RESULT_SIZE, NoResult, Once, Origin};
#[cfg(feature = "calendar")]
use crate::work::periods::span::{Span, StoredTimes};

/// A longer time counts as this one, so that no store overflows.
const MAX_KEEP: Duration = Duration::from_hours(100 * 365 * 24);

/// Who last ran the work of [`once`](crate::Request::once), and when. Returned by
/// [`Locks::last_run`](crate::Locks::last_run).
///
/// The times are by the clock of the host that ran it. They are `None`, like the label, if the
/// record has an unknown format.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastRun {
    /// The [label](crate::Config::label) of the client that ran the work.
    pub label: Option<Box<str>>,
    /// Whether the work has succeeded. If `false`, work with
    /// [`at_most_once`](crate::LockOptions::at_most_once) is running, or was interrupted.
    pub succeeded: bool,
    /// When the work succeeded, or else when it began.
    pub at: Option<SystemTime>,
    /// When the store forgets the run.
    pub kept_until: Option<SystemTime>,
    /// The start of the period for which the work ran. `None` if it did not run for a period.
    pub period_start: Option<SystemTime>,
    /// The size of the stored result, in bytes.
    pub size: usize,
}

/// A run and its result, as read from the store.
#[derive(Clone)]
pub struct Record {
    /// Everything except the result.
    pub run: LastRun,
    /// The whole record.
    pub(crate) bytes: Bytes,
    /// Why the record does not end with a result.
    no_result: Option<NoResult>,
}

impl Record {
    /// Reads a record. One of an unknown format counts as a success, so that its work never runs
    /// again.
    pub(crate) fn parse(bytes: Bytes) -> Record {
        let unknown = LastRun {
            succeeded: true,
            ..LastRun::default()
        };
        let (run, no_result) = parse(&bytes).unwrap_or((unknown, Some(NoResult::Unreadable)));
        Record {
            run,
            bytes,
            no_result,
        }
    }

    /// Returns the label as it is stored. That of [`LastRun`] is cut, and escaped for display.
    #[cfg(feature = "system")]
    pub(crate) fn label(&self) -> Option<&str> {
        let head = self.bytes.split(|byte| *byte == b'\n').next()?;
        std::str::from_utf8(head).ok()?.splitn(6, ':').nth(5)
    }

    /// Returns the stored result.
    ///
    /// # Errors
    /// [`Error::NoResult`] if there is none, or if it does not fit the type.
    pub fn replay<T: Value>(&self) -> Result<Once<T>, Error> {
        self.no_result
            .map_or(Ok(()), |why| Err(Error::NoResult(why)))?;
        let value = T::from_bytes(&self.bytes[self.bytes.len() - self.run.size..]);
        let value = value.ok_or(Error::NoResult(NoResult::Unreadable))?;
        Ok(Once {
            value,
            origin: Origin::Stored,
        })
    }
}

/// Returns whether these bytes are the record of a period, and their time is over. A cache keeps
/// such a record without a TTL, so it is still there.
pub(crate) fn is_overdue_period(bytes: &[u8], now_ms: u64) -> bool {
    let now = UNIX_EPOCH + Duration::from_millis(now_ms);
    parse(bytes).is_some_and(|(run, _)| run.period_start.is_some() && run.kept_until <= Some(now))
}

fn parse(record: &[u8]) -> Option<(LastRun, Option<NoResult>)> {
    let head = record.split(|byte| *byte == b'\n').next()?;
    let size = record.len().checked_sub(head.len() + 1)?;
    let mut fields = std::str::from_utf8(head)
        .ok()?
        .strip_prefix("tr1:")?
        .splitn(5, ':');
    let no_result = match fields.next()? {
        "d" => None,
        "n" => Some(NoResult::NotKept),
        "s" => Some(NoResult::Interrupted),
        _ => return None,
    };
    let mut time = || UNIX_EPOCH.checked_add(Duration::from_millis(fields.next()?.parse().ok()?));
    let run = LastRun {
        succeeded: no_result != Some(NoResult::Interrupted),
        at: Some(time()?),
        kept_until: Some(time()?),
        period_start: Some(time()?).filter(|start| *start != UNIX_EPOCH),
        label: Some(escape_text(fields.next()?.as_bytes()).into()),
        size,
    };
    Some((run, no_result))
}

#[cfg(feature = "calendar")]
fn stored_times(run: &LastRun) -> Option<StoredTimes> {
    Some(StoredTimes {
        period_start: unix_seconds(run.period_start?),
        at: unix_seconds(run.at?),
        kept_until: unix_seconds(run.kept_until?),
    })
}

#[cfg(feature = "calendar")]
fn unix_seconds(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs() as i64
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.run.fmt(f)
    }
}

/// Which earlier runs count for one call, and how long its own run is kept.
#[derive(Clone, Debug)]
pub(crate) struct Terms {
    /// The start of the call's period, as Unix time in milliseconds. 0 without a period.
    pub(crate) period_start_ms: u64,
    pub(crate) keep: Duration,
    #[cfg(feature = "calendar")]
    pub(crate) span: Option<Span>,
}

impl Terms {
    /// Returns the terms of a call that is made at this Unix time in milliseconds.
    #[cfg_attr(not(feature = "calendar"), expect(unused_variables))]
    pub(crate) fn new(keep: &Keep, now_ms: u64) -> Result<Terms, Error> {
        match &keep.kind {
            KeepKind::For(time) if time.is_zero() => Err(Error::invalid_input(
                "the time to keep a result must not be zero",
            )),
            KeepKind::For(time) => Ok(Terms {
                period_start_ms: 0,
                // The stores count in milliseconds, and Redis refuses an expiry of 0.
                keep: (*time).clamp(Duration::from_millis(1), MAX_KEEP),
                #[cfg(feature = "calendar")]
                span: None,
            }),
            #[cfg(feature = "calendar")]
            KeepKind::Period(period) => {
                Span::of_call(period, (now_ms / 1_000) as i64).map(Terms::of)
            }
            #[cfg(feature = "calendar")]
            KeepKind::PeriodAt(period, time) => {
                Span::around(period, unix_seconds(*time)).map(Terms::of)
            }
        }
    }

    #[cfg(feature = "calendar")]
    fn of(span: Span) -> Terms {
        Terms {
            period_start_ms: span.start_ms(),
            keep: Duration::from_secs(span.keep()),
            span: Some(span),
        }
    }

    /// Returns why this record does not fit the period of the call, if it does not.
    #[cfg(feature = "calendar")]
    pub(crate) fn mismatch(&self, record: &Record, now_ms: u64) -> Option<PeriodMismatch> {
        let span = self.span.as_ref()?;
        span.mismatch(&stored_times(&record.run)?, (now_ms / 1_000) as i64)
    }

    /// Returns whether this record keeps the work from running. A run for a later period does too:
    /// the clock of this host is behind.
    pub(crate) fn is_met_by(&self, record: &Record) -> bool {
        #[cfg(feature = "calendar")]
        if let (Some(span), Some(run)) = (&self.span, stored_times(&record.run))
            && span.is_met_by_foreign(&run)
        {
            return true;
        }
        let start = UNIX_EPOCH + Duration::from_millis(self.period_start_ms);
        record.run.at.is_none() || record.run.period_start.unwrap_or(UNIX_EPOCH) >= start
    }

    /// Returns the record of a success, and how long to keep it. `label` has no line feed.
    pub(crate) fn success(
        &self,
        label: &str,
        now_ms: u64,
        value: &impl Value,
    ) -> (Bytes, Duration) {
        match value
            .to_bytes()
            .filter(|bytes| bytes.len() <= MAX_RESULT_SIZE)
        {
            Some(bytes) => self.record('d', label, now_ms, &bytes),
            None => self.record('n', label, now_ms, &[]),
        }
    }

    /// Returns the record of work that has begun, and how long to keep it.
    pub(crate) fn start(&self, label: &str, now_ms: u64) -> (Bytes, Duration) {
        self.record('s', label, now_ms, &[])
    }

    fn record(&self, state: char, label: &str, now_ms: u64, result: &[u8]) -> (Bytes, Duration) {
        let expiry = now_ms.saturating_add(self.keep.as_millis() as u64);
        let period = self.period_start_ms;
        let head = format!("tr1:{state}:{now_ms}:{expiry}:{period}:{label}\n");
        ([head.as_bytes(), result].concat().into(), self.keep)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_have_the_documented_format() {
        let terms = Terms::new(&Duration::from_secs(2).into(), 1_000).unwrap();
        let (bytes, _) = terms.success("web-1:47", 1_000, &String::from("a\nb"));
        assert_eq!(&*bytes, b"tr1:d:1000:3000:0:web-1:47\na\nb");
        let record = Record::parse(bytes);
        assert_eq!(record.replay::<String>().unwrap().value, "a\nb");
        assert_eq!(
            (record.run.label.as_deref(), record.run.size),
            (Some("web-1:47"), 3)
        );
        assert!(!format!("{record:?}").contains("a\\nb"));
    }

    #[test]
    fn record_of_an_unknown_format_is_an_error_and_never_allows_a_run() {
        let terms = Terms {
            period_start_ms: 5,
            ..Terms::new(&MAX_KEEP.into(), 0).unwrap()
        };
        for bytes in [
            "",
            "tr2:d:1:2:0:a\n",
            "tr1:x:1:2:0:a\n",
            "tr1:d:1:2:0:a",
            "tr1:d:-1:2:0:a\n",
        ] {
            let record = Record::parse(bytes.into());
            assert!(terms.is_met_by(&record), "{bytes}");
            assert_eq!(
                record.replay::<()>(),
                Err(Error::NoResult(NoResult::Unreadable))
            );
        }
    }
}
