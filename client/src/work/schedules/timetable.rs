//! Decides when a scheduled job runs, pauses and gives up. Performs no I/O and reads no clock.
//!
//! The wall clock only selects the period. A replica counts a pause on its own steady clock, from
//! the moment at which it learns of a failed run. So the clocks of other hosts do not matter.

use std::mem;
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::schedule::{Schedule, ScheduledRun};
use crate::types::error::Error;
use crate::work::history::runs::Attempts;
use crate::work::periods::rule::Rule;
use crate::work::results::keep::{Keep, keep_for_period_at};
use crate::work::results::record::LastRun;

/// No timer notices a step of the wall clock, and some stand still during a suspension.
const MAX_SLEEP: Duration = Duration::from_mins(1);
/// The shortest time between two requests for the same period.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// How soon a loop notices that a record was removed. Each look repeats a warning.
const RECHECK_AFTER: Duration = Duration::from_mins(5);
/// Pauses stop doubling here.
const LONG_PAUSE: Duration = Duration::from_hours(1);
/// The replica whose run has failed pauses half as long again, but at most this much longer. If the
/// fault is its own, another replica then makes the next attempt.
const MAX_HANDICAP: Duration = Duration::from_mins(1);
/// If its last run has failed, a replica waits this long before it asks for the next period.
/// Otherwise, a broken host that is a little faster would keep the job from the other replicas.
const MAX_YIELD: Duration = Duration::from_secs(1);

/// A new job that is deployed this soon after its time still runs for it.
const MAX_DELAY_OF_NEW_JOB: Duration = Duration::from_mins(1);

/// A reading of both clocks of a host.
#[derive(Clone, Copy, Debug)]
pub struct Clocks {
    /// The time of day, which can jump.
    pub wall: SystemTime,
    /// The time since any fixed moment, which never goes back.
    pub steady: Duration,
}

/// What a loop does next.
#[derive(Debug)]
pub enum Step {
    /// Waits, and asks again.
    Sleep(Duration),
    /// Waits until the job is done for this period, or until it has the lock.
    Request(Keep),
}

/// Why the job does not run now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotDue {
    /// The job is done for the period.
    Done,
    /// The period has ended.
    PeriodOver,
    /// The time for the first run has passed.
    TooLate,
    /// The job has never run, and its period began before its loop.
    New,
    /// A run has failed, and the next one follows after this time.
    Pause(Duration),
    /// This many runs have failed, and no more are allowed.
    GivenUp(u32),
}

/// What one replica knows about the current period.
#[derive(Debug)]
pub struct Timetable {
    schedule: Schedule,
    /// When the loop took its first step.
    began_at: Option<SystemTime>,
    period: Range<SystemTime>,
    /// The runs that have begun in the period.
    attempts: u32,
    /// The steady time of the next request. `Duration::MAX` if the period needs none.
    request_at: Duration,
    /// Whether the last run of this replica has failed, and it has not yielded since.
    must_yield: bool,
    /// How long this replica has let the others go first in the period.
    yielded: Duration,
}

impl Timetable {
    /// Checks the settings.
    ///
    /// # Errors
    /// [`Error::Misconfigured`] if the job could never run.
    pub fn new(schedule: Schedule) -> Result<Timetable, Error> {
        if schedule.attempts == 0 {
            return Err(Error::invalid_input("a schedule needs at least 1 attempt"));
        }
        if schedule.start_within.is_some_and(|limit| limit < MIN_PAUSE) {
            return Err(Error::invalid_input(
                "a scheduled job needs at least 1 s to start; allow a later start",
            ));
        }
        Ok(Timetable {
            schedule,
            began_at: None,
            period: UNIX_EPOCH..UNIX_EPOCH,
            attempts: 0,
            request_at: Duration::ZERO,
            must_yield: false,
            yielded: Duration::ZERO,
        })
    }

    /// Returns the next step. A request that fails needs no report: it is repeated.
    ///
    /// # Errors
    /// [`Error::Misconfigured`] if the period is invalid.
    pub fn step(&mut self, now: Clocks) -> Result<Step, Error> {
        self.began_at.get_or_insert(now.wall);
        // After a step back, the store says whether the earlier period is done.
        if !self.period.contains(&now.wall) {
            self.begin_period(now)?;
        }
        let pause = self.request_at.saturating_sub(now.steady);
        if !pause.is_zero() {
            return Ok(Step::Sleep(pause.min(self.time_left(now)).min(MAX_SLEEP)));
        }
        Ok(Step::Request(self.request(now)))
    }

    /// If the period of the last request is over, makes it a request for the current one.
    pub(super) fn catch_up(&mut self, now: Clocks) -> Result<Option<Keep>, Error> {
        if self.period.contains(&now.wall) {
            return Ok(None);
        }
        self.begin_period(now)?;
        Ok(Some(self.request(now)))
    }

    fn begin_period(&mut self, now: Clocks) -> Result<(), Error> {
        self.period = self.schedule.period.around(now.wall)?;
        self.attempts = 0;

        // If it is too late for this period, the others get their chance in the next one.
        let time_to_start = self.start_within().saturating_sub(self.delay(now));
        self.yielded = Duration::ZERO;
        if !time_to_start.is_zero() && mem::take(&mut self.must_yield) {
            // There may be no other replica, so most of the time for a start must remain.
            self.yielded = MAX_YIELD.min(time_to_start.min(self.time_left(now)) / 4);
        }
        self.request_at = now.steady + self.yielded;
        Ok(())
    }

    fn request(&mut self, now: Clocks) -> Keep {
        self.request_at = now.steady + MIN_PAUSE;
        keep_for_period_at(self.schedule.period.clone(), now.wall)
    }

    /// Decides under the lock whether the job runs. The store has counted `attempts` in the period,
    /// and has no success. So each of them has failed or was killed.
    pub(super) fn admit(
        &mut self,
        now: Clocks,
        attempts: Attempts,
    ) -> Result<ScheduledRun, NotDue> {
        if !self.period.contains(&now.wall) {
            return Err(NotDue::PeriodOver);
        }
        if attempts.is_new && self.is_period_before_loop(attempts.first_seen_at) {
            self.finish_period();
            return Err(NotDue::New);
        }
        if attempts.count > self.attempts {
            self.attempts = attempts.count;
            return Err(self.pause_or_give_up(now, Duration::ZERO));
        }
        // Yielding must not make the run too late, even if the store is slow.
        let delay = self.delay(now).saturating_sub(self.yielded);
        if self.attempts == 0 && delay > self.start_within() {
            self.finish_period();
            return Err(NotDue::TooLate);
        }
        Ok(ScheduledRun {
            period: self.period.clone(),
            attempt: self.attempts + 1,
        })
    }

    /// Notes how a run of this replica has ended, and returns what follows.
    pub fn end_run(&mut self, now: Clocks, has_succeeded: bool) -> NotDue {
        self.attempts += 1;
        self.must_yield = !has_succeeded;
        if has_succeeded {
            self.finish_period();
            return NotDue::Done;
        }
        self.pause_or_give_up(now, MAX_HANDICAP)
    }

    /// Notes a record that keeps the job from running. An operator may remove that of an
    /// interrupted run, or one from the future, so the loop asks again.
    pub fn handle_record(&mut self, now: Clocks, run: &LastRun) {
        if run.succeeded && run.at.is_some_and(|at| at < self.period.end) {
            self.finish_period();
        } else {
            self.request_at = now.steady + RECHECK_AFTER;
        }
    }

    /// Makes no more requests in this period.
    fn finish_period(&mut self) {
        self.request_at = Duration::MAX;
    }

    /// Returns when the next period begins.
    pub fn period_end(&self) -> SystemTime {
        self.period.end
    }

    fn pause_or_give_up(&mut self, now: Clocks, max_handicap: Duration) -> NotDue {
        if self.attempts >= self.schedule.attempts {
            self.finish_period();
            return NotDue::GivenUp(self.attempts);
        }
        let first = self.schedule.retry_after;
        let left = self.time_left(now);
        let doubled = first.saturating_mul(2_u32.saturating_pow(self.attempts - 1));
        let longest = first.max(LONG_PAUSE).min(left / 2);
        let pause = doubled.min(longest).max(MIN_PAUSE);
        let pause = pause + max_handicap.min(pause / 2);
        self.request_at = now.steady + pause;
        if pause < left {
            NotDue::Pause(pause)
        } else {
            NotDue::PeriodOver
        }
    }

    /// A cron expression names times, and nobody expects a run for one before the deployment. A
    /// length names none, and `start_within` is the user's own rule.
    fn is_period_before_loop(&self, first_seen_at: Option<SystemTime>) -> bool {
        let is_cron = matches!(
            self.schedule.period.rule,
            Rule::Cron(_) | Rule::EveryHour(_)
        );
        let is_before = |began_at| self.period.start + MAX_DELAY_OF_NEW_JOB < began_at;
        let began_at = self.began_at.into_iter().chain(first_seen_at).min();
        is_cron && self.schedule.start_within.is_none() && began_at.is_some_and(is_before)
    }

    fn start_within(&self) -> Duration {
        self.schedule.start_within.unwrap_or(Duration::MAX)
    }

    fn delay(&self, now: Clocks) -> Duration {
        now.wall
            .duration_since(self.period.start)
            .unwrap_or_default()
    }

    fn time_left(&self, now: Clocks) -> Duration {
        self.period.end.duration_since(now.wall).unwrap_or_default()
    }
}
