//! The loops of `tenure run`, `lead` and `schedule`, and the set-up that they share.

use std::io::SeekFrom;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tenure::blocking::BlockingLocks;
use tenure::once::Keep;

use super::args::{RunArgs, ScheduleArgs};
use super::events::EventLog;
use super::messages::Messages;
use super::schedule::ScheduledJob;
use super::store_observer::StoreObserver;
use super::{
    RunContext, RunEvent, RunResult, SharedSender, acquire_and_run, command, once,
    process_or_thread_error, program, signals,
};
use crate::exit::{self, ExitError};
use crate::store::{SelectedStore, StoreArgs};
use crate::text::escape_unprintable;

/// How long the main thread may ignore signals to close a client. Closing continues afterwards.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the command once.
pub(super) fn run(
    args: &RunArgs,
    messages: &Messages,
    event_log: &EventLog,
) -> Result<RunResult, ExitError> {
    let keep = keep(args)?;
    let runner = Runner::new(args, messages, event_log, |_| Ok(()))?;
    let (locks, observer) = runner.connect()?;
    acquire_and_run(runner.context(&observer), locks, keep, None)
}

/// Runs the command again whenever it has lost the lock. All terms use one client.
pub(super) fn lead(
    args: &RunArgs,
    messages: &Messages,
    event_log: &EventLog,
) -> Result<RunResult, ExitError> {
    let keep = keep(args)?;
    let name = escape_unprintable(args.name.as_bytes());
    let mut runner = Runner::new(args, messages, event_log, |store| {
        let store = store.description();
        messages.print(&format!("asking to lead `{name}` with {store}"));
        program::warn_if_missing(args, messages);
        Ok(())
    })?;
    let (locks, observer) = runner.connect_to(Arc::clone(&runner.current_sender))?;

    loop {
        let result = acquire_and_run(runner.context(&observer), locks.clone(), keep.clone(), None)?;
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

    loop {
        let keep = match job.wait(&runner.inbox)? {
            Ok(keep) => keep,
            Err(signal) => return Ok(RunResult::from_signal(signal)),
        };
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
    let context = runner.context(&observer);
    let result = acquire_and_run(context, locks.clone(), Some(keep), Some(job));

    // A request that still waits would keep its thread and its place in the queue during the
    // retry. `run_cleanup` needs a thread, which the system may just have refused.
    if matches!(&result, Err(failure) if failure.status == exit::OS_ERROR) {
        let _ = locks.close_within(CLOSE_TIMEOUT);
    }
    result
}

/// Returns for how long a success is remembered, if it is.
fn keep(args: &RunArgs) -> Result<Option<Keep>, ExitError> {
    let period = once::period(args)?;
    Ok(period.map(Keep::from).or(args.once.map(Keep::from)))
}

/// What all runs of this process share.
struct Runner<'a> {
    args: &'a RunArgs,
    messages: &'a Messages,
    event_log: &'a EventLog,
    store: SelectedStore,
    /// The channel of the current run.
    sender: Sender<RunEvent>,
    inbox: Receiver<RunEvent>,
    /// For threads that outlive a run, such as the one for signals.
    current_sender: SharedSender,
    /// A file that is partly read belongs to the caller, such as a `while read` loop.
    owns_input: bool,
}

impl<'a> Runner<'a> {
    /// Catches the signals, and finds the store. `introduce` prints the first messages.
    fn new(
        args: &'a RunArgs,
        messages: &'a Messages,
        event_log: &'a EventLog,
        introduce: impl FnOnce(&SelectedStore) -> Result<(), ExitError>,
    ) -> Result<Runner<'a>, ExitError> {
        let (sender, inbox) = channel();
        let current_sender = Arc::new(Mutex::new(sender.clone()));
        let terminal_signals = signals::spawn_signal_thread(Arc::clone(&current_sender))
            .map_err(|error| process_or_thread_error(&error))?;

        let store = SelectedStore::find(&StoreArgs {
            is_quiet: args.quiet,
            ..args.store.clone()
        })?;
        // This comes only now, because the URL or the password may be read from the terminal.
        terminal_signals
            .catch(args.foreground)
            .map_err(|error| process_or_thread_error(&error))?;
        let store = store.with_linked_clients();

        introduce(&store)?;
        if args.verbose {
            messages.print_verbose(&format!("using {}", store.description()));
            messages.print_verbose(&format!("locks: {}", store.config().describe()));
        }

        Ok(Runner {
            args,
            messages,
            event_log,
            store,
            sender,
            inbox,
            current_sender,
            owns_input: command::seek_input(SeekFrom::Current(0)) == Some(0),
        })
    }

    /// Creates a client for the current run.
    fn connect(&self) -> Result<(BlockingLocks, Arc<StoreObserver>), ExitError> {
        self.connect_to(Arc::new(Mutex::new(self.sender.clone())))
    }

    /// Creates a client whose events go to `sender`.
    fn connect_to(
        &self,
        sender: SharedSender,
    ) -> Result<(BlockingLocks, Arc<StoreObserver>), ExitError> {
        let observer = Arc::new(StoreObserver::new(sender, self.messages.clone()));
        let label = self.args.label.as_deref();
        let locks = self.store.connect_lazily(label, observer.clone())?;
        Ok((locks, observer))
    }

    fn context<'b>(&'b self, observer: &'b StoreObserver) -> RunContext<'b> {
        RunContext {
            args: self.args,
            store: &self.store,
            messages: self.messages,
            event_log: self.event_log,
            sender: &self.sender,
            inbox: &self.inbox,
            observer,
        }
    }

    fn prepare_next_run(&mut self) {
        // With `psql < job.sql`, the next run would read nothing, and succeed.
        if self.owns_input {
            command::rewind_input();
        }
        // A failed write of this run must not keep the next one from starting.
        if let Err(error) = self.event_log.check_for_write_errors() {
            let text = format!("some events were not written: {error}");
            self.messages.print_even_if_quiet(&text);
        }
        (self.sender, self.inbox) = replace_event_channel(&self.current_sender, &self.inbox);
    }
}

/// Replaces the event channel before `tenure` waits for the lock again. Threads from the previous
/// run keep the old channel, so their late events cannot affect the next run. Unhandled signals are
/// moved to the new channel.
fn replace_event_channel(
    signal_sender: &Mutex<Sender<RunEvent>>,
    old_inbox: &Receiver<RunEvent>,
) -> (Sender<RunEvent>, Receiver<RunEvent>) {
    let (sender, inbox) = channel();
    *signal_sender.lock().unwrap_or_else(PoisonError::into_inner) = sender.clone();
    for event in old_inbox.try_iter() {
        if matches!(event, RunEvent::Signal(_)) {
            let _ = sender.send(event);
        }
    }
    (sender, inbox)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_the_channel_keeps_only_signal_events() {
        let (old_sender, old_inbox) = channel();
        let signal_sender = Mutex::new(old_sender.clone());
        let send_events = |signal| {
            old_sender.send(RunEvent::CleanupDone).unwrap();
            signal_sender
                .lock()
                .unwrap()
                .send(RunEvent::Signal(signal))
                .unwrap();
        };
        send_events(1);
        let (_, inbox) = replace_event_channel(&signal_sender, &old_inbox);
        send_events(2);
        let events: Vec<_> = inbox.try_iter().collect();
        assert!(matches!(
            events[..],
            [RunEvent::Signal(1), RunEvent::Signal(2)]
        ));
    }
}
