//! Acquires the locks. During the wait, this module handles signals and reports who holds the lock.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGCHLD, SIGCONT, SIGTSTP};
use signal_hook::low_level::emulate_default_handler;
use tenure::blocking::{Attempt, BlockingLock, BlockingLocks, BlockingRequest, BlockingRequestAll};
use tenure::once::LastRun;
use tenure::{Error, Holder, Inspection, LockOptions, Wait};

use super::args::RunArgs;
use super::messages::Messages;
use super::outage::{Retries, despite_outage};
use super::overdue::retry_while_overdue;
use super::refusal::{HolderInfo, Refusal};
use super::terminal::shell_can_resume_this_process;
use super::{RunEvent, process_or_thread_error};
use crate::duration::WaitLimit;
use crate::exit::{ExitError, is_refusal_of_the_system};
use crate::inherited_locks;
use crate::text::escape_unprintable;

/// How the wait for the locks ended.
pub(super) enum WaitResult {
    /// All locks were acquired: the main lock, and the locks requested with `--also`.
    Granted(BlockingLock, Vec<BlockingLock>),
    /// Another client holds the lock with this name.
    Refused(OsString, Refusal),
    /// `--once` or `--once-per` has found this earlier run.
    AlreadyRan(LastRun),
    /// `tenure schedule` does not run the command now.
    NotDue,
    Failed(Error),
    /// This process was started by another `tenure run` that holds the same lock, so waiting would deadlock.
    HeldByParentProcess(OsString),
    /// `tenure` has received this signal.
    Interrupted(i32),
}

/// The delay before `tenure` prints the message "waiting for NAME".
const WAITING_MESSAGE_DELAY: Duration = Duration::from_millis(50);
/// The delay before `tenure schedule` says why a run is held back.
const HELD_BACK_DELAY: Duration = Duration::from_secs(10);
/// The suffix for the name of a probe lock. If a request keeps waiting although its lock is free, the store may be refusing all writes.
/// `tenure` then tries to acquire `NAME:probe`, to get the store's error message.
const PROBE_LOCK_SUFFIX: &[u8] = b":probe";
/// The lease of the probe lock.
const PROBE_LOCK_LEASE: Duration = Duration::from_secs(5);
/// How often to ask the store who holds the lock.
const HOLDER_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How `--wait forever` repeats a request that failed because the store was unavailable.
const RETRY_FOREVER: Retries = Retries {
    pause: Duration::from_millis(250),
    longest_outage: Duration::MAX,
};

/// Acquires all locks, in the way of [`tenure::RequestAll::acquire`]: it waits for one lock at a time, and then tries later ones at
/// once. Every `tenure run` waits in the same order, which prevents deadlocks.
pub(super) fn acquire_all(
    args: &RunArgs,
    mut options: LockOptions,
    (locks, needs_replicas): (&BlockingLocks, bool),
    sender: &Sender<RunEvent>,
    inbox: &Receiver<RunEvent>,
    messages: &Messages,
) -> Result<WaitResult, ExitError> {
    let deadline = match args.wait_limit() {
        WaitLimit::For(limit) => Instant::now().checked_add(limit),
        WaitLimit::NoWait => Some(Instant::now()),
        WaitLimit::Forever => None,
    };
    let time_left = || deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
    let names = Vec::from_iter(args.sorted_names());
    if names.len() > 1 {
        // This makes a worker thread send the commands for a database, many at a time. Otherwise each release would wait for its reply.
        drop(locks.clone().into_async());
        // The queues only prevent starvation. The order of the names prevents deadlocks.
        if args.wait_limit() != WaitLimit::NoWait && locks.capabilities().queues {
            options = options.fair();
        }
    }
    let (mut acquired, mut holder) = (UnusedLocks::default(), None);
    let mut window = usize::MAX;
    // The time limit counts from the grant of the last lock, so that lock has its own request.
    let without_time_limit = &names[..names.len() - usize::from(args.time_limit.is_some())];
    while let Some(name) = names.get(acquired.0.len()) {
        let request = locks.lock(name.as_bytes()).options(options.clone());
        let request = match args.time_limit {
            Some(limit) if acquired.0.len() == without_time_limit.len() => {
                request.time_limit(limit)
            }
            _ => request,
        };
        let request = request.wait(time_left().map_or(Wait::Forever, Wait::from));
        match acquire_one(
            args,
            name,
            (locks, needs_replicas),
            request,
            sender,
            inbox,
            messages,
        )? {
            Ok(lock) => acquired.0.push(lock),
            Err(WaitResult::Failed(error)) if args.wait_limit() != WaitLimit::NoWait => {
                return Ok(match error.or_timed_out(holder) {
                    Error::TimedOut { holder } => {
                        WaitResult::Refused(name.into(), Refusal::TimedOut(holder))
                    }
                    error => WaitResult::Failed(error),
                });
            }
            Err(wait_result) => return Ok(wait_result),
        }
        loop {
            // While this process waited for one lock, it may have lost another. In that case, release all locks and start again.
            if !acquired.0.iter().all(|lock| lock.is_held()) {
                acquired = UnusedLocks::default();
            }
            let remaining = without_time_limit
                .get(acquired.0.len()..)
                .unwrap_or_default();
            if remaining.is_empty() {
                break;
            }
            let request = locks.lock_all(remaining.iter().take(window).map(|name| name.as_bytes()));
            spawn_attempts(request.options(options.clone()), sender.clone())?;
            let held_before = acquired.0.len();
            let result = wait_for_attempts(inbox, &mut acquired);
            window = 2 * (acquired.0.len() - held_before + 1);
            holder = match result {
                Ok(None) => continue,
                Ok(holder) => holder,
                // If the error lasts, the wait for that lock reports it.
                Err(WaitResult::Failed(_)) if time_left() != Some(Duration::ZERO) => None,
                Err(wait_result) => return Ok(wait_result),
            };
            break;
        }
    }
    let lock = acquired
        .0
        .remove(names.partition_point(|name| **name < *args.name));
    Ok(WaitResult::Granted(lock, std::mem::take(&mut acquired.0)))
}

/// Locks that were acquired for a command that has not started yet. Dropping this value releases them at once, even with `--at-least`.
#[derive(Default)]
pub(super) struct UnusedLocks(Vec<BlockingLock>);

impl Drop for UnusedLocks {
    fn drop(&mut self) {
        self.0.drain(..).for_each(BlockingLock::release_unused);
    }
}

/// Makes one attempt for each lock on a separate thread, which sends the result as an event.
fn spawn_attempts(request: BlockingRequestAll, sender: Sender<RunEvent>) -> Result<(), ExitError> {
    let thread = thread::Builder::new().name("tenure-request".to_owned());
    let spawned = thread.spawn(move || {
        let (locks, holder) = request.try_acquire_in_order();
        let _ = sender.send(RunEvent::AttemptsFinished(UnusedLocks(locks), holder));
    });
    spawned
        .map(drop)
        .map_err(|error| process_or_thread_error(&error))
}

/// Waits for the result of [`spawn_attempts`], and adds its locks to `acquired`. Returns the holder of the first lock that is taken.
fn wait_for_attempts(
    inbox: &Receiver<RunEvent>,
    acquired: &mut UnusedLocks,
) -> Result<Option<Holder>, WaitResult> {
    for event in inbox {
        match event {
            RunEvent::AttemptsFinished(mut locks, holder) => {
                acquired.0.append(&mut locks.0);
                return holder.map_err(WaitResult::Failed);
            }
            RunEvent::Signal(signal) => handle_signal(signal)?,
            _ => {}
        }
    }
    Err(WaitResult::Failed(Error::Closed))
}

/// Handles a signal that arrives during the wait. Fails if the signal ends the wait.
pub(super) fn handle_signal(signal: i32) -> Result<(), WaitResult> {
    match signal {
        // Suspend this process only if a shell can resume it.
        SIGTSTP if shell_can_resume_this_process() => drop(emulate_default_handler(SIGTSTP)),
        SIGTSTP | SIGCHLD | SIGCONT => {}
        _ => return Err(WaitResult::Interrupted(signal)),
    }
    Ok(())
}

/// Acquires one lock. If the lock cannot be acquired, returns the reason as a [`WaitResult`].
fn acquire_one(
    args: &RunArgs,
    name: &OsStr,
    (locks, needs_replicas): (&BlockingLocks, bool),
    request: BlockingRequest,
    sender: &Sender<RunEvent>,
    inbox: &Receiver<RunEvent>,
    messages: &Messages,
) -> Result<Result<BlockingLock, WaitResult>, ExitError> {
    let overdue = args.wait_overdue.then(|| (locks.clone(), name.to_owned()));
    send_request(args.wait_limit(), request, overdue, sender.clone())
        .map_err(|error| process_or_thread_error(&error))?;
    // Dropping `holder_poller` stops the thread that asks the store who holds the lock.
    let mut holder_poller = None;
    // Look up the holder only if a message will show it, or if a deadlock is possible. A deadlock occurs if the holder is the `tenure run`
    // that started this process.
    let shows_messages = messages.is_verbose() && args.wait_limit() != WaitLimit::NoWait;
    let may_deadlock =
        inherited_locks::has_inherited_locks() && args.wait_limit() != WaitLimit::NoWait;
    let delay = (shows_messages || may_deadlock).then_some(WAITING_MESSAGE_DELAY);
    // Without its replicas, such a request would wait for ever and in silence.
    let tells_why = args.is_scheduled || needs_replicas && args.wait_limit() == WaitLimit::Forever;
    let delay = delay.or(tells_why.then_some(HELD_BACK_DELAY));
    let began_at = Instant::now();
    let mut first_holder_query_at = delay.map(|delay| began_at + delay);
    let is_held_back = || tells_why && began_at.elapsed() >= HELD_BACK_DELAY;
    let mut last_holder = None;
    let (mut store_problem, mut reason_not_granted) = (None, None);
    // Store problems are normally reported when the wait times out. With `--wait forever` there is no timeout, so report them at once.
    let reports_store_problem = shows_messages || args.wait_limit() == WaitLimit::Forever;
    let readable_name = escape_unprintable(name.as_bytes());
    loop {
        let event = match first_holder_query_at {
            Some(at) => inbox.recv_timeout(at.saturating_duration_since(Instant::now())),
            None => inbox.recv().map_err(RecvTimeoutError::from),
        };
        match event {
            Err(RecvTimeoutError::Timeout) => {
                first_holder_query_at = None;
                if store_problem.is_none() {
                    messages.print_verbose(&format!("waiting for `{readable_name}`"));
                }
                holder_poller = start_polling_for_holder(name, locks, needs_replicas, sender.clone());
            }
            Err(RecvTimeoutError::Disconnected) => {
                return Ok(Err(WaitResult::Failed(Error::Closed)));
            }
            Ok(RunEvent::HolderFound(inspection))
                if inherited_locks::would_deadlock_with_outer_run(
                    name.as_bytes(),
                    &inspection,
                    args.holder_limit(),
                ) =>
            {
                return Ok(Err(WaitResult::HeldByParentProcess(name.to_owned())));
            }
            Ok(RunEvent::HolderFound(inspection)) => {
                reason_not_granted = None;
                let holder_info = HolderInfo::from(&inspection);
                if (shows_messages || args.is_scheduled && is_held_back()) && last_holder.as_ref() != Some(&holder_info.label) {
                    messages.print(&format!("`{readable_name}` {holder_info}"));
                    last_holder = Some(holder_info.label);
                }
            }
            Ok(RunEvent::RequestFinished(result)) => {
                drop(holder_poller);
                let refusal = match result {
                    Ok(Attempt::Acquired(lock)) => return Ok(Ok(lock)),
                    Ok(Attempt::Held(holder)) => Refusal::HeldByOther(holder),
                    Err(Error::TimedOut { holder }) => Refusal::TimedOut(holder),
                    Err(Error::QueueFull) => Refusal::QueueFull,
                    Err(error) => return Ok(Err(WaitResult::Failed(error))),
                };
                return Ok(Err(WaitResult::Refused(name.to_owned(), refusal)));
            }
            Ok(RunEvent::Signal(signal)) => {
                if let Err(wait_result) = handle_signal(signal) {
                    return Ok(Err(wait_result));
                }
            }
            Ok(RunEvent::StoreProblem(Some(why))) if is_refusal_of_the_system(&why) => {
                return Err(why.into());
            }
            Ok(RunEvent::StoreProblem(None)) => store_problem = None,
            Ok(RunEvent::StoreProblem(Some(why))) if store_problem.as_ref() != Some(&why) => {
                if reports_store_problem {
                    messages.print(&format!("waiting for `{readable_name}`: {why}"));
                }
                (store_problem, last_holder) = (Some(why), None);
            }
            Ok(RunEvent::NotGranted(why))
                // The user may only lack the rights to look.
                if (shows_messages || is_held_back() && why.is_retryable())
                    && store_problem.is_none()
                    && reason_not_granted.as_ref() != Some(&why) =>
            {
                messages.print(&format!("waiting for `{readable_name}`: {why}"));
                (reason_not_granted, last_holder) = (Some(why), None);
            }
            Ok(RunEvent::StoreProblem(_) | RunEvent::NotGranted(_)) => {}
            Ok(
                RunEvent::Lost(..)
                | RunEvent::Released(..)
                | RunEvent::CleanupDone
                | RunEvent::Woken
                | RunEvent::Inspected(_)
                | RunEvent::AttemptsFinished(..),
            ) => {}
        }
    }
}

/// Requests the lock on a separate thread, which sends the result as an event.
fn send_request(
    wait_limit: WaitLimit,
    request: BlockingRequest,
    overdue: Option<(BlockingLocks, OsString)>,
    sender: Sender<RunEvent>,
) -> std::io::Result<()> {
    let thread = thread::Builder::new().name("tenure-request".to_owned());
    thread.spawn(move || {
        let result = match wait_limit {
            WaitLimit::NoWait => request.clone().try_acquire(),
            WaitLimit::For(_) => request.clone().acquire().map(Attempt::Acquired),
            WaitLimit::Forever => {
                // Even a request without a time limit fails if too many attempts get no reply.
                // Start a new request and keep waiting.
                let acquire = || request.clone().acquire();
                let report = |error| drop(sender.send(RunEvent::StoreProblem(Some(error))));
                despite_outage(RETRY_FOREVER, acquire, report).map(Attempt::Acquired)
            }
        };
        let result = match overdue {
            Some((locks, name)) => retry_while_overdue(result, &request, &locks, &name),
            None => result,
        };
        // If the main thread has dropped the receiver, `send` fails. The lock in `result` is then dropped, which releases it.
        let _ = sender.send(RunEvent::RequestFinished(result));
    })?;
    Ok(())
}

/// Asks the store who holds the lock. Returns `Some(Some(holder))` if the lock is held, and `Some(None)` if it is free.
///
/// Returns `None` if the store reports an error or does not reply within `timeout`, and if a signal
/// ends the wait. The signal goes back into the channel.
pub(super) fn ask_store_for_holder(
    name: &OsStr,
    locks: &BlockingLocks,
    timeout: Duration,
    (sender, inbox): (&Sender<RunEvent>, &Receiver<RunEvent>),
) -> Option<Option<Inspection>> {
    let (name, locks, replies) = (name.to_owned(), locks.clone(), sender.clone());
    let thread = thread::Builder::new().name("tenure-inspect".to_owned());
    let inspect = move || drop(replies.send(RunEvent::Inspected(locks.inspect(name.as_bytes()))));
    thread.spawn(inspect).ok()?;
    let asked_at = Instant::now();
    loop {
        let time_left = timeout.saturating_sub(asked_at.elapsed());
        match inbox.recv_timeout(time_left).ok()? {
            RunEvent::Inspected(reply) => return reply.ok(),
            RunEvent::Signal(signal) if handle_signal(signal).is_err() => {
                let _ = sender.send(RunEvent::Signal(signal));
                return None;
            }
            _ => {}
        }
    }
}

/// Asks the store repeatedly who holds the lock, and sends the replies as events. Stops when the returned sender is dropped.
fn start_polling_for_holder(
    name: &OsStr,
    locks: &BlockingLocks,
    needs_replicas: bool,
    sender: Sender<RunEvent>,
) -> Option<Sender<()>> {
    let (keep_running, stopped) = channel();
    let (name, locks) = (name.to_owned(), locks.clone());
    let thread = thread::Builder::new().name("tenure-inspect".to_owned());
    let spawned = thread.spawn(move || {
        let probe_name = [name.as_bytes(), PROBE_LOCK_SUFFIX].concat();
        let mut real_holder = None;
        loop {
            let inspection = locks.inspect(name.as_bytes()).and_then(|inspection| {
                // If the lock is free, the store may be refusing all writes. With replicas, a new
                // holder may be our own unconfirmed attempt. A probe lock shows the store's error.
                let label = inspection.as_ref().map(|it| it.label.clone());
                let is_doubtful = label.is_none() || needs_replicas && label != real_holder;
                if is_doubtful && probe_name.len() <= tenure::MAX_NAME_LENGTH {
                    drop(
                        locks
                            .lock(&probe_name)
                            .lease(PROBE_LOCK_LEASE)
                            .try_acquire()?,
                    );
                }
                real_holder = label;
                Ok(inspection)
            });
            let _ = match inspection {
                Ok(Some(inspection)) => sender.send(RunEvent::HolderFound(inspection)),
                Ok(None) => Ok(()),
                Err(error) => sender.send(RunEvent::NotGranted(error)),
            };
            if stopped.recv_timeout(HOLDER_POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    });
    spawned.is_ok().then_some(keep_running)
}
