//! The loops of `tenure run`, `lead` and `schedule`.

use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;
use std::time::Duration;

use tenure::once::Keep;

use super::args::{RunArgs, ScheduleArgs};
use super::events::EventLog;
use super::input::PipeWatch;
use super::messages::Messages;
use super::outcome::{RunResult, process_or_thread_error};
use super::runner::Runner;
use super::schedule::ScheduledJob;
use super::{once, program};
use crate::exit::{self, ExitError};
use crate::text::escape_unprintable;

/// How long the main thread may ignore signals to close a client. Closing continues afterwards.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the command once.
pub(super) fn run(
    args: &RunArgs,
    messages: &Messages,
    event_log: &EventLog,
) -> Result<RunResult, ExitError> {
    let period = once::period(args)?;
    if let Some(period) = &period {
        once::warn_of_cron_zone(args, period, messages);
    }
    let keep = period.map(Keep::from).or(args.once.map(Keep::from));
    let runner = Runner::new(args, messages, event_log, |_| Ok(()))?;
    let (locks, observer) = runner.connect()?;
    runner.acquire_and_run(locks, &observer, keep, None)
}

/// Runs the command again whenever it has lost the lock. All terms use one client.
pub(super) fn lead(
    args: &RunArgs,
    messages: &Messages,
    event_log: &EventLog,
) -> Result<RunResult, ExitError> {
    let name = escape_unprintable(args.name.as_bytes());
    let mut runner = Runner::new(args, messages, event_log, |store| {
        let store = store.description();
        messages.print(&format!("asking to lead `{name}` with {store}"));
        program::warn_if_missing(args, messages);
        Ok(())
    })?;
    let (locks, observer) = runner.connect_to(Arc::clone(&runner.current_sender))?;

    loop {
        let result = runner.acquire_and_run(locks.clone(), &observer, None, None)?;
        if !result.should_lead_again {
            return Ok(result);
        }
        messages.print(&format!("waiting to lead `{name}` again"));
        runner.prepare_next_run();
    }
}

/// Runs the command whenever it is due. There is no client between the runs.
pub(super) fn schedule(
    args: &ScheduleArgs,
    messages: &Messages,
    event_log: &EventLog,
) -> Result<RunResult, ExitError> {
    let period = once::period(&args.run)?.expect("the parser requires --once-per");
    let mut job = ScheduledJob::new(args, period, messages, event_log)?;
    let mut runner = Runner::new(&args.run, messages, event_log, |store| {
        Ok(job.introduce(store)?)
    })?;

    // This comes only now, because the URL or the password may be read from standard input.
    let input = PipeWatch::start().map_err(|error| process_or_thread_error(&error))?;

    loop {
        let keep = match job.wait(&runner.inbox)? {
            Ok(keep) => keep,
            Err(signal) => return Ok(RunResult::from_signal(signal)),
        };
        input.check()?;
        let result = run_scheduled(&runner, &mut job, keep);
        if let Some(result) = job.conclude(result)? {
            return Ok(result);
        }
        runner.prepare_next_run();
    }
}

fn run_scheduled(
    runner: &Runner<'_>,
    job: &mut ScheduledJob<'_>,
    keep: Keep,
) -> Result<RunResult, ExitError> {
    let (locks, observer) = runner.connect()?;
    let _watch = job.watch_period();
    let result = runner.acquire_and_run(locks.clone(), &observer, Some(keep), Some(job));

    // A request that still waits would keep its thread and its place in the queue during the
    // retry. `run_cleanup` needs a thread, which the system may just have refused.
    if matches!(&result, Err(failure) if failure.status == exit::OS_ERROR) {
        let _ = locks.close_within(CLOSE_TIMEOUT);
    }
    result
}
