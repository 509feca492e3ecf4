//! One run: the wait for the locks, the command, and what happens if the command does not start.

use std::ffi::OsStr;
use std::io::SeekFrom;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tenure::blocking::BlockingLocks;
use tenure::once::Keep;
use tenure::{Capabilities, LockOptions};
use tenure_client::internal;

use super::args::RunArgs;
use super::cleanup::run_cleanup;
use super::events::EventLog;
use super::holder_poll::Probe;
use super::inbox::{RunEvent, SharedSender};
use super::messages::Messages;
use super::once::{self, OnceRun};
use super::outcome::{RunResult, WaitResult, process_or_thread_error};
use super::patience::Patience;
use super::schedule::ScheduledJob;
use super::store_observer::StoreObserver;
use super::supervise::Supervisor;
use super::waiting::{self, WaitContext};
use super::{input, refusal, signals};
use crate::exit::ExitError;
use crate::store::SelectedStore;

/// What all runs of this process share.
pub(super) struct Runner<'a> {
    args: &'a RunArgs,
    messages: &'a Messages,
    event_log: &'a EventLog,
    store: SelectedStore,
    /// The channel of the current run.
    sender: Sender<RunEvent>,
    pub(super) inbox: Receiver<RunEvent>,
    /// For threads that outlive a run, such as the one for signals.
    pub(super) current_sender: SharedSender,
    /// A file that is partly read belongs to the caller, such as a `while read` loop.
    owns_input: bool,
}

impl<'a> Runner<'a> {
    /// Catches the signals, and finds the store. `introduce` prints the first messages.
    pub(super) fn new(
        args: &'a RunArgs,
        messages: &'a Messages,
        event_log: &'a EventLog,
        introduce: impl FnOnce(&SelectedStore) -> Result<(), ExitError>,
    ) -> Result<Runner<'a>, ExitError> {
        let (sender, inbox) = channel();
        let current_sender = Arc::new(Mutex::new(sender.clone()));
        let terminal_signals = signals::spawn_signal_thread(Arc::clone(&current_sender))
            .map_err(|error| process_or_thread_error(&error))?;

        let store = SelectedStore::find(&args.store)?;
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
            owns_input: input::seek_input(SeekFrom::Current(0)) == Some(0),
        })
    }

    /// Creates a client for the current run.
    pub(super) fn connect(&self) -> Result<(BlockingLocks, Arc<StoreObserver>), ExitError> {
        self.connect_to(Arc::new(Mutex::new(self.sender.clone())))
    }

    /// Creates a client whose events go to `sender`.
    pub(super) fn connect_to(
        &self,
        sender: SharedSender,
    ) -> Result<(BlockingLocks, Arc<StoreObserver>), ExitError> {
        let observer = Arc::new(StoreObserver::new(sender, self.messages.clone()));
        let label = self.args.label.as_deref();
        let locks = self.store.connect_lazily(label, observer.clone())?;
        Ok((locks, observer))
    }

    /// Acquires the lock, runs the command, and releases the lock.
    pub(super) fn acquire_and_run(
        &self,
        locks: BlockingLocks,
        observer: &StoreObserver,
        keep: Option<Keep>,
        job: Option<&mut ScheduledJob<'_>>,
    ) -> Result<RunResult, ExitError> {
        let Runner {
            args,
            messages,
            event_log,
            ref sender,
            ref inbox,
            ref store,
            ..
        } = *self;

        let reply_timeout = internal::reply_timeout(store.config());
        let options = lock_options(args, locks.capabilities(), reply_timeout);
        let patience = patience(args, locks.capabilities(), reply_timeout);
        let new_once = |keep| {
            OnceRun::new(
                args,
                options.clone(),
                keep,
                patience,
                &locks,
                (sender, inbox),
            )
        };
        let mut once = keep.map(new_once).transpose()?;

        let waiting = WaitContext {
            args,
            locks: &locks,
            has_replicas_in_url: internal::replicas_of_url(store.config()) > Some(0),
            probe: Probe::new(args, store.config()),
            sender,
            inbox,
            messages,
        };
        let wait_result = acquire(&waiting, options, once.as_mut(), job)?;

        // With several locks or with `--once`, a run can have acquired a lock that it does not use.
        let if_unused = if args.also.is_empty() && once.is_none() {
            patience.shortened()
        } else {
            patience
        };
        let (result, patience) = match wait_result {
            WaitResult::Granted(lock, extra_locks) => {
                // Losses become events, so that the main thread handles them with the signals.
                for lock in extra_locks.iter().chain([&lock]) {
                    let loss_sender = sender.clone();
                    let name = OsStr::from_bytes(lock.name()).to_owned();
                    lock.on_lost(move |lost| drop(loss_sender.send(RunEvent::Lost(name, lost))));
                }
                let supervisor = Supervisor {
                    args,
                    messages,
                    event_log,
                    sender,
                    inbox,
                    locks: &locks,
                    lock,
                    extra_locks,
                    once,
                    patience,
                    observer,
                };
                match supervisor.run(store) {
                    // The supervisor has closed the client, unless a leader needs it again.
                    Ok(result) => return Ok(result),
                    Err(failure) => (Err(failure), patience),
                }
            }
            WaitResult::Refused(name, refusal) => {
                let reply = waiting::ask_store_for_holder(&waiting, &name, reply_timeout);
                let result = refusal.report(args, &name, reply, messages, event_log);
                (result, if_unused)
            }
            WaitResult::HeldByParentProcess(name) => {
                let result = refusal::report_nested_run(args, &name, messages, event_log);
                (Ok(result), if_unused)
            }
            WaitResult::AlreadyRan(run) => (
                once::report_skip(args, &run, messages, event_log),
                if_unused,
            ),
            WaitResult::NotDue => (Ok(RunResult::SKIPPED), if_unused),
            WaitResult::Unanswered => (Err(refusal::unanswered_wait()), if_unused),
            WaitResult::Failed(error) => (Err(error.into()), if_unused),
            WaitResult::Interrupted(signal) => {
                (Ok(RunResult::from_signal(signal)), patience.shortened())
            }
        };

        // The command has not run. Close the client, so that the releases of unused locks reach the
        // store. A signal that cuts this short decides how `tenure` exits.
        let cleanup = run_cleanup(sender, inbox, patience, move || locks.close());
        match cleanup.interrupted_by() {
            Some(signal) => Ok(RunResult::from_signal(signal)),
            None => result,
        }
    }

    pub(super) fn prepare_next_run(&mut self) {
        // With `psql < job.sql`, the next run would read nothing, and succeed.
        if self.owns_input {
            input::rewind_input();
        }
        // A failed write of this run must not keep the next one from starting.
        if let Err(error) = self.event_log.check_for_write_errors() {
            let text = format!("some events were not written: {error}");
            self.messages.print_even_if_quiet(&text);
        }
        (self.sender, self.inbox) = replace_event_channel(&self.current_sender, &self.inbox);
    }
}

/// Waits for the locks. With `--once`, the record of an earlier run can end the wait, or make it
/// unnecessary.
fn acquire(
    waiting: &WaitContext<'_>,
    options: LockOptions,
    once: Option<&mut OnceRun<'_>>,
    mut job: Option<&mut ScheduledJob<'_>>,
) -> Result<WaitResult, ExitError> {
    let WaitContext { args, messages, .. } = *waiting;
    let acquire_all = || waiting::acquire_all(waiting, options);
    let Some(once) = once else {
        debug_assert!(job.is_none(), "a schedule has a period");
        return acquire_all();
    };

    let requested_period = once.period().cloned();
    if args.verbose
        && let Some(period) = &requested_period
    {
        messages.print_verbose(&format!("period: {period}"));
    }
    let result = once.claim(job.as_deref_mut(), acquire_all)?;
    once.warn_of_mismatch(args, messages);

    // After a long wait, a schedule uses the lock for the current period.
    if args.verbose
        && let Some(period) = once.period()
        && requested_period.is_some_and(|requested| requested.start_text() != period.start_text())
    {
        messages.print_verbose(&format!("period: {period}"));
    }
    Ok(match job {
        Some(job) => job.end_request(result),
        None => result,
    })
}

fn patience(args: &RunArgs, store: Capabilities, reply_timeout: Duration) -> Patience {
    let release_timeout = if store.survives_reconnect {
        args.release_timeout
    } else {
        // The end of this process releases a session lock too.
        args.release_timeout.min(reply_timeout)
    };
    Patience::new(release_timeout, reply_timeout)
}

fn lock_options(args: &RunArgs, store: Capabilities, reply_timeout: Duration) -> LockOptions {
    let mut options = LockOptions::new().lease(args.lease);
    if args.fair {
        options = options.fair();
    }
    if let Some(count) = args.max_waiters {
        options = options.max_waiters(count);
    }
    if let Some(count) = args.replicas {
        options = options.replicas(count, args.replica_timeout(reply_timeout));
    }
    // Each new leader gets a higher fencing token than the previous one, if the store has them.
    if args.fenced || args.is_leader_mode && store.fences {
        options = options.fenced();
    }
    if args.shared {
        options = options.shared();
    }
    if let Some(count) = args.limit {
        options = options.limit(count);
    }
    if let Some(min_hold) = args.min_hold {
        options = options.min_hold(min_hold);
    }
    options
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
