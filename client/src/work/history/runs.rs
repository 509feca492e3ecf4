//! The history of one job, and how runs change it. `docs/internals/wire.md` describes the format.

use std::fmt::Write as _;
use std::hash::Hasher;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fnv::FnvHasher;
use tenure_core::config::MAX_NAME_LENGTH;
use tenure_core::names::{Token, escape_text};
use tenure_core::store::Bytes;

use crate::api::inspection::Inspection;
use crate::work::results::record::LastRun;

const FORMAT: &str = "tj1\n";
pub(super) const SUFFIX: &[u8] = b":tenure-history";

/// The latest runs of a job. Returned by [`Locks::history`](crate::Locks::history).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct History {
    /// The last run that has succeeded.
    pub last_success: Option<JobRun>,
    /// The last run that has failed, was killed, or has lost its lock.
    pub last_failure: Option<JobRun>,
    /// The run that holds the lock now.
    pub running: Option<JobRun>,
    /// Whether the failure came after the success in the same period, whatever the clocks say.
    pub has_rerun_failed: bool,
}

/// One run of a job. The times are by the clock of its host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobRun {
    /// The [label](crate::Config::label) of the client that ran it.
    pub label: Box<str>,
    /// The start of the period for which it ran.
    pub period_start: Option<SystemTime>,
    /// When it began. `None` for a success of which the store has only the result.
    pub began_at: Option<SystemTime>,
    /// When it ended. `None` if it is running, or was interrupted and could not say so.
    pub ended_at: Option<SystemTime>,
    /// The exit status, if it was a command.
    pub exit_status: Option<u8>,
}

impl JobRun {
    /// Returns how long the run took, if both its times are known.
    pub fn duration(&self) -> Option<Duration> {
        self.ended_at?.duration_since(self.began_at?).ok()
    }
}

/// The runs that have begun in one period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempts {
    /// How many there are.
    pub count: u32,
    /// Whether the store has no trace of a run, in any period.
    pub is_new: bool,
    /// When a loop first found the job new, and began to wait for its time.
    pub first_seen_at: Option<SystemTime>,
}

/// A run as it is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
    /// Tells the run from all others. 0 if it is known only from its result.
    id: u32,
    /// Counts the runs of a period from 1.
    number: u32,
    /// The time in its token, by which a reader recognizes it as the holder.
    held_since: Option<SystemTime>,
    run: JobRun,
}

impl Entry {
    pub(super) fn new(token: &[u8], period_start_ms: u64, now_ms: u64) -> Entry {
        Entry {
            id: hash(token) as u32,
            number: 0,
            held_since: Token::parse(token).and_then(|token| time(token.requested_at_ms?)),
            run: JobRun {
                label: escape_text(Token::label_of(token).unwrap_or_default().as_bytes()).into(),
                period_start: time(period_start_ms),
                began_at: time(now_ms),
                ..JobRun::default()
            },
        }
    }

    pub(super) fn began(mut self, at_ms: u64) -> Entry {
        self.run.began_at = time(at_ms);
        self
    }

    pub(super) fn ended(mut self, now_ms: u64, exit_status: Option<u8>) -> Entry {
        self.run.ended_at = time(now_ms);
        self.run.exit_status = exit_status;
        self
    }

    pub(super) fn is_of(&self, holder: &Inspection) -> bool {
        holder.since == self.held_since && holder.label.as_ref() == Some(&self.run.label)
    }

    fn parse(line: &str) -> Option<Entry> {
        let mut fields = line.splitn(8, ':');
        let id = fields.next()?.parse().ok()?;
        let number = fields.next()?.parse().ok()?;
        let mut next_time = || fields.next()?.parse().ok().map(time);
        Some(Entry {
            id,
            number,
            held_since: next_time()?,
            run: JobRun {
                period_start: next_time()?,
                began_at: next_time()?,
                ended_at: next_time()?,
                exit_status: fields.next()?.parse().ok(),
                label: escape_text(fields.next()?.as_bytes()).into(),
            },
        })
    }
}

/// A history as it is stored. Any write can be missing or late.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Runs {
    success: Option<Entry>,
    failure: Option<Entry>,
    open: Option<Entry>,
    first_seen_at: Option<SystemTime>,
}

impl Runs {
    /// Returns `None` for an unknown format.
    pub(super) fn parse(stored: Option<&[u8]>) -> Option<Runs> {
        let text = stored.map_or(Ok(FORMAT), std::str::from_utf8).ok()?;
        let mut runs = Runs::default();
        for line in text.strip_prefix(FORMAT)?.lines() {
            match line.split_once(':')? {
                ("d", entry) => runs.success = Some(Entry::parse(entry)?),
                ("f", entry) => runs.failure = Some(Entry::parse(entry)?),
                ("s", entry) => runs.open = Some(Entry::parse(entry)?),
                ("n", ms) => runs.first_seen_at = ms.parse().ok().and_then(time),
                _ => {}
            }
        }
        Some(runs)
    }

    pub(super) fn to_bytes(&self) -> Bytes {
        let mut text = FORMAT.to_owned();
        for (state, entry) in [
            ('d', &self.success),
            ('f', &self.failure),
            ('s', &self.open),
        ] {
            let Some(Entry {
                id,
                number,
                held_since,
                run,
            }) = entry
            else {
                continue;
            };
            let times = [*held_since, run.period_start, run.began_at, run.ended_at];
            let times = times.map(|time| unix_ms(time).to_string()).join(":");
            let status = run.exit_status.map_or_default(|it| it.to_string());
            let _ = writeln!(text, "{state}:{id}:{number}:{times}:{status}:{}", run.label);
        }
        if self.first_seen_at.is_some() && self.entries().next().is_none() {
            let _ = writeln!(text, "n:{}", unix_ms(self.first_seen_at));
        }
        text.into_bytes().into()
    }

    /// This also replaces a time in the future, which would keep the job new.
    #[cfg(feature = "calendar")]
    pub(super) fn note_first_sight(&mut self, now_ms: u64) {
        self.first_seen_at = self.first_seen_at.into_iter().chain(time(now_ms)).min();
    }

    /// Returns the run that has begun, and whose end is not known.
    pub(super) fn open(&self) -> Option<&Entry> {
        self.open.as_ref()
    }

    /// Counts the open run as a failure, because it no longer has the lock.
    pub(super) fn interrupt(&mut self) {
        self.failure = self.open.take().or(self.failure.take());
    }

    /// Adds a success that has left only its result, as those of earlier releases do.
    pub(super) fn add_record(&mut self, record: &LastRun) {
        if !record.succeeded {
            return;
        }
        let Some(label) = &record.label else {
            return;
        };
        let is_known = |Entry { run, .. }: &Entry| run.ended_at >= record.at;
        if self.success.as_ref().is_some_and(is_known) {
            return;
        }
        let own = self.open.take_if(|Entry { run, .. }| {
            run.label == *label && run.period_start == record.period_start
        });
        let Entry { run, .. } = self.success.insert(own.unwrap_or_default());
        run.label = label.clone();
        run.period_start = record.period_start;
        run.ended_at = record.at;
    }

    pub(super) fn begin(&mut self, mut entry: Entry) {
        if self.find(&entry).is_none() {
            entry.number = self.next_number(&entry);
            self.interrupt();
            self.open = Some(entry);
        }
    }

    pub(super) fn end(&mut self, mut entry: Entry, has_succeeded: bool) {
        let known = self.find(&entry).map(|known| known.number);
        entry.number = known.unwrap_or_else(|| self.next_number(&entry));
        // A successor may have taken this run for interrupted.
        for place in [&mut self.open, &mut self.failure] {
            place.take_if(|known| known.id == entry.id);
        }
        if has_succeeded {
            self.success = Some(entry);
        } else {
            self.failure = Some(entry);
        }
    }

    pub(super) fn attempts(&self, period_start_ms: u64) -> Attempts {
        let entries = self
            .entries()
            .filter(|it| it.run.period_start == time(period_start_ms));
        Attempts {
            count: entries.map(|entry| entry.number).max().unwrap_or(0),
            is_new: self.entries().next().is_none(),
            first_seen_at: self.first_seen_at,
        }
    }

    fn next_number(&self, entry: &Entry) -> u32 {
        let earlier = self.attempts(unix_ms(entry.run.period_start));
        earlier.count.saturating_add(1)
    }

    fn find(&self, entry: &Entry) -> Option<&Entry> {
        self.entries().find(|known| known.id == entry.id)
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.success.iter().chain(&self.failure).chain(&self.open)
    }
}

impl From<Runs> for History {
    fn from(runs: Runs) -> History {
        let both = runs.success.as_ref().zip(runs.failure.as_ref());
        History {
            // A success that is known only from its result has the number 0.
            has_rerun_failed: both.is_some_and(|(success, failure)| {
                success.run.period_start == failure.run.period_start
                    && (1..failure.number).contains(&success.number)
            }),
            last_success: runs.success.map(|entry| entry.run),
            last_failure: runs.failure.map(|entry| entry.run),
            running: runs.open.map(|entry| entry.run),
        }
    }
}

/// Returns the lock whose result is the history of this job. It begins like the job's name, so
/// rights for a prefix cover both.
pub(super) fn lock_name(job: &[u8]) -> Vec<u8> {
    if job.len() + SUFFIX.len() <= MAX_NAME_LENGTH {
        return [job, SUFFIX].concat();
    }
    let hash = format!("{:016x}", hash(job));
    [&job[..MAX_NAME_LENGTH / 2], hash.as_bytes(), SUFFIX].concat()
}

/// FNV-1a.
pub(super) fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = FnvHasher::default();
    hasher.write(bytes);
    hasher.finish()
}

fn time(unix_ms: u64) -> Option<SystemTime> {
    if unix_ms == 0 {
        return None;
    }
    UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms))
}

fn unix_ms(time: Option<SystemTime>) -> u64 {
    let since_epoch = time.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    since_epoch.unwrap_or_default().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(id: u32) -> Entry {
        let token = Token::new("web:7", 5, &[0; 16], 1);
        Entry {
            id,
            ..Entry::new(token.as_bytes(), 1, u64::from(id) * 10)
        }
    }

    #[test]
    fn history_has_the_documented_format_and_counts_killed_runs() {
        let mut runs = Runs::default();
        for id in 1..=3 {
            runs.begin(entry(id));
        }
        runs.end(entry(3).ended(35, Some(0)), true);
        let bytes = runs.to_bytes();
        assert_eq!(
            &*bytes,
            b"tj1\nd:3:3:5:1:30:35:0:web:7\nf:2:2:5:1:20:0::web:7\n"
        );
        assert_eq!((runs.attempts(1).count, runs.attempts(2).count), (3, 0));
        assert_eq!(Runs::parse(Some(&bytes)), Some(runs));
        assert_eq!(Runs::parse(Some(b"tj1\nd:3\n")), None);
    }

    #[test]
    fn late_or_missing_write_turns_no_success_into_a_failure() {
        let [mut late_start, mut late_end, mut no_end] = [(); 3].map(|()| Runs::default());
        late_start.end(entry(1).ended(15, None), true);
        late_start.begin(entry(1));
        late_end.begin(entry(1));
        late_end.begin(entry(2));
        late_end.end(entry(1).ended(15, None), true);
        no_end.begin(entry(1));
        no_end.add_record(&LastRun {
            label: Some("web:7".into()),
            succeeded: true,
            at: time(15),
            period_start: time(1),
            ..LastRun::default()
        });
        for mut runs in [late_start, late_end, no_end] {
            runs.begin(entry(2));
            assert_eq!(
                &*runs.to_bytes(),
                b"tj1\nd:1:1:5:1:10:15::web:7\ns:2:2:5:1:20:0::web:7\n"
            );
        }
    }
}
