//! `tenure schedule`: takes the steps of a [`Timetable`] between the runs of the command.

use std::mem;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tenure::once::{Keep, LastRun, Period, Schedule, ScheduledRun};
use tenure::{Error, Held};
use tenure_client::internal::{Admission, Clocks, NotDue, Plan, Span, Step, Timetable, admit};

use super::args::ScheduleArgs;
use super::events::EventLog;
use super::inbox::RunEvent;
use super::messages::Messages;
use super::outcome::{RunResult, WaitResult};
use super::waiting::handle_signal;
use super::{orphans, program, signals};
use crate::exit::{self, ExitError, ProcessExit};
use crate::last_run;
use crate::output::{Timestamp, format_duration};
use crate::store::SelectedStore;
use crate::text::escape_unprintable;

/// A first run that begins later than this after its time causes a hint.
const LATE_AFTER: Duration = Duration::from_mins(1);

/// The state of `tenure schedule` that is kept between runs.
pub(super) struct ScheduledJob<'a> {
    args: &'a ScheduleArgs,
    period: Period,
    timetable: Timetable,
    name: String,
    messages: &'a Messages,
    event_log: &'a EventLog,
    started_at: Instant,
    /// Whether the current request has led to a run.
    is_admitted: bool,
    /// The error of the previous request, so that an outage is reported once.
    last_error: Option<Error>,
    /// Whether no request has ended yet.
    is_first_request: bool,
    /// Whether the system has refused a thread or a file for the previous request.
    lacked_resources: bool,
}

impl<'a> ScheduledJob<'a> {
    pub(super) fn new(
        args: &'a ScheduleArgs,
        period: Period,
        messages: &'a Messages,
        event_log: &'a EventLog,
    ) -> Result<ScheduledJob<'a>, ExitError> {
        Ok(ScheduledJob {
            args,
            timetable: timetable(args, period.clone())?,
            period,
            name: escape_unprintable(args.run.name.as_bytes()),
            messages,
            event_log,
            started_at: Instant::now(),
            is_admitted: false,
            last_error: None,
            is_first_request: true,
            lacked_resources: false,
        })
    }

    /// Says where and when the job runs, and warns of a command that would not start then.
    pub(super) fn introduce(&self, store: &SelectedStore) -> Result<(), Error> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let span = Span::around(&self.period, now.cast_signed())?;
        self.messages.print(&format!(
            "scheduling `{}` with {}; the next period begins at {} ({})",
            self.name,
            store.description(),
            span.end_text(),
            span.zone_name(),
        ));
        program::warn_if_missing(&self.args.run, self.messages);
        Ok(())
    }

    /// Reports each period that ends while a run is waiting or working, until the result is
    /// dropped.
    pub(super) fn watch_period(&self) -> Sender<()> {
        let period = self.period.clone();
        let name = self.name.clone();
        let messages = self.messages.clone();
        let mut end = self.timetable.period_end();
        let (watching, stopped) = channel();
        let watch = move || loop {
            let left = end.duration_since(SystemTime::now()).unwrap_or_default();
            if stopped.recv_timeout(left) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            let now = SystemTime::now();
            if now >= end {
                messages.print(&format!(
                    "the run of `{name}` for {} is held back, because the one before it still \
                     waits or runs",
                    Timestamp(end)
                ));
                let Ok(next) = period.around(now) else { return };
                end = next.end;
            }
        };
        // Without the thread, only the message is missing.
        let _ = thread::Builder::new()
            .name("tenure-period".to_owned())
            .spawn(watch);
        watching
    }

    /// Waits until it is time for a request. Returns its period, or the signal that ends the wait.
    pub(super) fn wait(&mut self, inbox: &Receiver<RunEvent>) -> Result<Result<Keep, i32>, Error> {
        loop {
            let time = match self.timetable.step(clocks(self.started_at))? {
                Step::Request(keep) => return Ok(Ok(keep)),
                Step::Sleep(time) => time,
            };
            orphans::reap_between_runs();
            if let Ok(RunEvent::Signal(signal)) = inbox.recv_timeout(time)
                && handle_signal(signal).is_err()
            {
                return Ok(Err(signal));
            }
        }
    }

    /// Decides under the lock. Returns `None` if the command runs.
    pub(super) async fn admit(
        &mut self,
        plan: &mut Plan,
        held: &Held,
    ) -> Result<Option<WaitResult>, Error> {
        let now = || clocks(self.started_at);
        let report = |run: &LastRun| {
            self.event_log.report_skip(run);
            self.messages
                .print(&last_run::interruption(&self.name, run));
        };
        let admission = admit(&mut self.timetable, plan, held, now, report).await?;
        Ok(match admission {
            Admission::Run(run) => {
                self.report_start(&run);
                None
            }
            Admission::Done(record) => Some(WaitResult::AlreadyRan(record.run)),
            Admission::NotDue(not_due) => {
                self.report("has not succeeded in this period", not_due);
                Some(WaitResult::NotDue)
            }
        })
    }

    /// Notes how a request has ended, and absorbs the errors that waiting can fix.
    pub(super) fn end_request(&mut self, result: WaitResult) -> WaitResult {
        self.is_admitted = matches!(result, WaitResult::Granted(..));
        let last_error = self.last_error.take();
        match result {
            WaitResult::Failed(error) if error.is_retryable() => {
                if last_error.as_ref() != Some(&error) {
                    let text = format!("waiting for `{}`: {error}", self.name);
                    self.messages.print(&text);
                }
                self.last_error = Some(error);
                return WaitResult::NotDue;
            }
            WaitResult::AlreadyRan(ref run) => {
                self.timetable.handle_record(clocks(self.started_at), run)
            }
            _ => {}
        }
        result
    }

    /// Notes the result of a request and of its run. Returns how `tenure` ends, if it does.
    pub(super) fn conclude(
        &mut self,
        result: Result<RunResult, ExitError>,
    ) -> Result<Option<RunResult>, ExitError> {
        let shutdown = signals::received_shutdown().map(RunResult::from_signal);
        // The next request can fail before it reaches `end_request`.
        let is_admitted = mem::take(&mut self.is_admitted);
        let is_first_request = mem::take(&mut self.is_first_request);
        let lacked_resources = mem::take(&mut self.lacked_resources);
        let result = match result {
            // This only concerns one period.
            Err(failure) if failure.status == exit::INTERRUPTED => {
                self.messages.print_failure(&failure);
                return Ok(shutdown);
            }
            // The system may have enough memory or processes for the next attempt.
            Err(failure) if is_admitted && failure.status == exit::OS_ERROR => {
                self.messages.print_failure(&failure);
                let next = self.timetable.end_run(clocks(self.started_at), false);
                self.report("could not be started", next);
                return Ok(shutdown);
            }
            // No attempt has begun, so the timetable repeats the request. But a limit that is too
            // low from the start needs an operator.
            Err(failure) if !is_first_request && failure.status == exit::OS_ERROR => {
                if !lacked_resources {
                    let text = format!("cannot request `{}`, retrying: {failure}", self.name);
                    self.messages.print(&text);
                }
                self.lacked_resources = true;
                return Ok(shutdown);
            }
            result => result?,
        };
        let has_succeeded = result.process_exit == ProcessExit::Status(exit::SUCCESS);
        if !is_admitted {
            return Ok(if has_succeeded {
                shutdown
            } else {
                Some(result)
            });
        }
        if shutdown.is_some() || matches!(result.process_exit, ProcessExit::KeyboardSignal(_)) {
            return Ok(Some(result));
        }
        let next = self
            .timetable
            .end_run(clocks(self.started_at), has_succeeded);
        let status = result.process_exit.status();
        let what = format!("has ended with status {status}");
        if self.args.run.at_most_once && matches!(next, NotDue::Pause(_)) {
            let text = format!("`{}` {what}; --at-most-once allows no retry", self.name);
            self.messages.print(&text);
        } else {
            self.report(&what, next);
        }
        Ok(None)
    }

    fn report_start(&self, run: &ScheduledRun) {
        let start = Timestamp(run.period.start);
        let attempt = run.attempt;
        let delay = run.period.start.elapsed().unwrap_or_default();
        let hint = if attempt == 1 && delay > LATE_AFTER && self.args.start_within.is_none() {
            format!(
                "; it is {} late, and --start-within would skip it",
                format_duration(delay)
            )
        } else {
            String::new()
        };
        self.messages.print(&format!(
            "starting `{}` for {start}, attempt {attempt}{hint}",
            self.name
        ));
    }

    fn report(&self, what: &str, not_due: NotDue) {
        let end = Timestamp(self.timetable.period_end());
        let sequel = match not_due {
            NotDue::Done if end.0 <= SystemTime::now() => {
                format!("the next period has begun at {end}")
            }
            NotDue::Done => format!("the next period begins at {end}"),
            NotDue::PeriodOver => "the period is over".to_owned(),
            NotDue::TooLate => format!("too late for --start-within, so waiting until {end}"),
            NotDue::New => format!("it is new, so its first run is at {end}"),
            NotDue::Pause(time) => format!("trying again in {}", format_duration(time)),
            NotDue::GivenUp(count) => format!(
                "giving up after attempt {count}, until {end}; to try sooner, use tenure run \
                 --once-per"
            ),
        };
        let text = format!("`{}` {what}; {sequel}", self.name);
        self.messages.print(&text);
    }
}

pub(super) fn timetable(args: &ScheduleArgs, period: Period) -> Result<Timetable, Error> {
    let mut schedule = Schedule::new(period)
        .attempts(args.attempts)
        .retry_after(args.retry_after);
    if let Some(limit) = args.start_within {
        schedule = schedule.start_within(limit);
    }
    Timetable::new(schedule)
}

fn clocks(started_at: Instant) -> Clocks {
    Clocks {
        wall: SystemTime::now(),
        steady: started_at.elapsed(),
    }
}
