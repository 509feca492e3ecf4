//! Supervises the command while the lock is held, and releases the lock afterwards.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, getpid, kill_current_process_group, kill_process};
use signal_hook::consts::{
    SIGCHLD, SIGCONT, SIGINT, SIGKILL, SIGQUIT, SIGSTOP, SIGTERM, SIGTSTP, SIGTTIN, SIGTTOU,
};
use signal_hook::low_level;
use tenure::blocking::{BlockingLock, BlockingLocks};
use tenure::{Cause, Error, Lost};

use super::args::{OnLost, RunArgs};
use super::command::{self, ProcessChange};
use super::events::EventLog;
use super::group::SignalTarget;
use super::guard_process::GuardProcess;
use super::leftovers::{TIME_TO_SETTLE, report_survivors, warn_of_leftovers};
use super::messages::Messages;
use super::once::OnceRun;
use super::patience::Patience;
use super::release::{
    account_for_late_replies, is_time_limit, release_all, release_all_without_min_hold,
    report_release_results, rest_of_lease,
};
use super::terminal::{Terminal, shell_can_resume_this_process};
use super::tree::ProcessTree;
use super::{CleanupResult, RunEvent, RunResult, process_or_thread_error, run_cleanup, signals};
use crate::exit::{self, ExitError, ProcessExit};
use crate::output::format_duration;
use crate::store::SelectedStore;
use crate::text::{escape_unprintable, readable_label};

/// The acquired locks, and everything that is needed to run a command under these locks.
pub(super) struct Supervisor<'a> {
    pub(super) args: &'a RunArgs,
    pub(super) messages: &'a Messages,
    pub(super) event_log: &'a EventLog,
    pub(super) sender: &'a Sender<RunEvent>,
    pub(super) inbox: &'a Receiver<RunEvent>,
    pub(super) locks: &'a BlockingLocks,
    pub(super) lock: BlockingLock,
    /// The additional locks that were requested with `--also`.
    pub(super) extra_locks: Vec<BlockingLock>,
    /// Set with `--once` or `--once-per`.
    pub(super) once: Option<OnceRun<'a>>,
    pub(super) patience: Patience,
}

/// How a command ended.
struct FinishedCommand {
    process_exit: ProcessExit,
    /// Whether the command was started. A signal or the loss of a lock can prevent the start.
    was_started: bool,
    /// The locks that were already reported as lost.
    lost_lock_names: Vec<OsString>,
    /// Whether one of these locks has only reached `--time-limit`.
    reached_time_limit: bool,
    /// Whether `tenure` received TERM or INT, or the user ended the command with a key such as Ctrl-C.
    shutdown_requested: bool,
    /// Whether the command has ended by itself during `--drain`.
    has_drained: bool,
    /// Set if the user should hear of any processes that the command has left behind.
    leftovers: Option<ProcessTree>,
}

/// The state of a command that was started.
struct RunningCommand<'a> {
    supervisor: &'a Supervisor<'a>,
    guard_process: &'a mut GuardProcess,
    terminal: &'a mut Option<Terminal>,
    command: Pid,
    group: SignalTarget,
    /// The command's processes in all groups. `None` with `--foreground`.
    tree: Option<ProcessTree>,
    /// The signals that `tenure` has sent to the group.
    sent_signals: Vec<i32>,
    /// How the command itself ended, or `None` while the command runs. Other processes of its group can run longer.
    command_exit_status: Option<ProcessExit>,
    /// The locks that were already reported as lost.
    lost_lock_names: Vec<OsString>,
    /// Whether one of these locks has only reached `--time-limit`.
    reached_time_limit: bool,
    /// Whether `tenure` received TERM or INT, or the command was ended from the keyboard.
    shutdown_requested: bool,
    /// Why the store cannot be reached, or why a renewal failed. `None` while the store works.
    store_problem: Option<Error>,
    /// Whether `tenure` has suspended the command with STOP and has not resumed it yet.
    is_suspended: bool,
    /// When to send KILL. If this field is set, `tenure` waits for the command's whole process group to end, not only for the command.
    kill_at: Option<Instant>,
    /// With `--drain`: until when the command may finish without a signal.
    drains_until: Option<Instant>,
    /// After the crash of a leader: until when its other processes may end without a signal.
    settles_until: Option<Instant>,
    /// When KILL was sent.
    killed_at: Option<Instant>,
}

/// How often to check whether the processes of the group have ended.
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The longest delay between TERM and KILL on a system without `/proc`, where `tenure` cannot check whether the processes have ended.
const MAX_GRACE_WITHOUT_PROCFS: Duration = Duration::from_secs(1);
/// The time from TERM to KILL once the grace of `--drain` is used up, unless that was shorter.
const GRACE_AFTER_DRAIN: Duration = Duration::from_secs(5);
/// How long to wait for the processes to exit after KILL. It is safe to stop waiting for a process that is stuck in the kernel, because a
/// killed process never runs its own code again.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a process can take to exit after KILL on a busy machine. After a lock is lost, the command must end before another client can
/// acquire the lock. `tenure` sends KILL at least this long before that deadline. If the deadline is less than 4 s away, `tenure` uses a
/// quarter of the remaining time instead of this constant.
const TIME_RESERVED_FOR_KILL: Duration = Duration::from_secs(1);

impl Supervisor<'_> {
    /// Runs the command, releases the locks and closes the client.
    ///
    /// # Errors
    /// Fails if the command cannot be started. After an error, the locks are already released, but the caller must still close the client.
    pub(super) fn run(self, store: &SelectedStore) -> Result<RunResult, ExitError> {
        if let Some(once) = &self.once {
            once.announce(&self.lock);
        }
        let finished = self.run_with_guard_process(store);
        // During an outage, writing the record can use up the lease. That does not concern the command.
        let was_held_to_the_end =
            self.lock.is_held() && self.extra_locks.iter().all(|lock| lock.is_held());
        self.record_outcome(finished.as_ref().ok());
        self.announce_end(finished.as_ref());
        match finished {
            Ok(mut finished) => {
                let messages = self.messages;
                let leftovers = finished.leftovers.take();
                let result = self.release_locks(finished, was_held_to_the_end);
                if let Some(tree) = leftovers {
                    warn_of_leftovers(tree, messages);
                }
                Ok(result)
            }
            Err(failure) => {
                release_all_without_min_hold(self.lock, self.extra_locks);
                Err(failure)
            }
        }
    }

    /// Tells the store how a run with `--once` or `--once-per` has ended. An interrupted run leaves the record as it is.
    fn record_outcome(&self, finished: Option<&FinishedCommand>) {
        let Some(once) = &self.once else {
            return;
        };
        let Some(finished) = finished.filter(|finished| finished.was_started) else {
            return once.withdraw(&self.lock);
        };
        match finished.process_exit {
            _ if !finished.lost_lock_names.is_empty() => {}
            ProcessExit::Status(exit::SUCCESS) => {
                once.succeed(&self.lock, self.messages, self.event_log)
            }
            // A shell reports a child that a signal has ended with a status above 128.
            ProcessExit::Status(..=128) if !finished.shutdown_requested || finished.has_drained => {
                once.fail(&self.lock)
            }
            _ => {}
        }
    }

    fn announce_end(&self, finished: Result<&FinishedCommand, &ExitError>) {
        let status = match finished {
            Ok(finished) if finished.reached_time_limit => exit::TIME_LIMIT,
            Ok(finished) if !finished.lost_lock_names.is_empty() => exit::LOST,
            Ok(finished) => finished.process_exit.status(),
            Err(failure) => failure.status,
        };
        if let Some(once) = &self.once {
            once.announce_end(status, self.args, self.messages);
        }
    }

    /// Reports that the locks were acquired, starts the guard process, and runs the command.
    fn run_with_guard_process(&self, store: &SelectedStore) -> Result<FinishedCommand, ExitError> {
        self.event_log.report("acquired", |object| {
            let lease = u64::try_from(self.args.lease.as_millis()).unwrap_or(u64::MAX);
            let object = object.number("lease_ms", lease);
            match self.lock.fence() {
                Some(fence) => object.number("fence", fence),
                None => object,
            }
        });
        self.event_log.check_for_write_errors()?;
        if self.args.verbose {
            let name = escape_unprintable(self.args.name.as_bytes());
            self.messages.print_verbose(&format!("acquired `{name}`"));
        }
        let mut guard_process =
            GuardProcess::start().map_err(|error| process_or_thread_error(&error))?;
        // When `terminal` is dropped, `tenure` moves back to the foreground of the terminal.
        let mut terminal = Terminal::open();
        let finished = self.run_command(store, &mut guard_process, &mut terminal);
        if let Some(terminal) = &mut terminal {
            terminal.take_back_from_command();
        }
        guard_process.kill();
        finished
    }

    /// Starts the command, and waits until it has ended.
    fn run_command(
        &self,
        store: &SelectedStore,
        guard_process: &mut GuardProcess,
        terminal: &mut Option<Terminal>,
    ) -> Result<FinishedCommand, ExitError> {
        // Without `--foreground`, the command joins the process group of the guard process. That
        // group needs the terminal before the command first uses it.
        let command_group = (!self.args.foreground).then(|| guard_process.id());
        let has_terminal = Terminal::has_terminal_input_and_output();
        if has_terminal
            && let Some(terminal) = terminal.as_mut()
            && let Some(group) = command_group
        {
            terminal.give_to_command(group);
        }

        // If a signal has already arrived, end `tenure` and do not start the command. Later signals
        // are forwarded to the command.
        if let Some(finished) = self.handle_events_before_start() {
            return Ok(finished);
        }

        let command = command::spawn(
            self.args,
            &self.lock,
            &self.extra_locks,
            store,
            command_group,
            self.once.as_ref().and_then(OnceRun::period),
        )?;
        // The guard process kills the command if `tenure` dies. If the command runs in another
        // process group, as with --foreground, the guard process needs the command's process ID.
        // Such a command keeps running if `tenure` is killed before it has sent the ID.
        let _ = guard_process.register_process_to_kill(command);
        let tree = command_group.map(|group| ProcessTree::new(group, Some(command)));
        if let Some(tree) = &tree {
            guard_process.register_tree_to_kill(tree);
        }
        self.event_log.report("started", |object| {
            object.number("pid", command.as_raw_nonzero().get().unsigned_abs())
        });

        let mut running = RunningCommand {
            supervisor: self,
            guard_process,
            terminal,
            command,
            group: command_group.map_or(SignalTarget::CommandOnly, SignalTarget::AllProcesses),
            tree,
            sent_signals: Vec::new(),
            command_exit_status: None,
            lost_lock_names: Vec::new(),
            reached_time_limit: false,
            shutdown_requested: false,
            store_problem: None,
            is_suspended: false,
            kill_at: None,
            drains_until: None,
            settles_until: None,
            killed_at: None,
        };
        let process_exit = running.supervise();
        Ok(FinishedCommand {
            process_exit,
            leftovers: running.take_leftovers(process_exit),
            was_started: true,
            lost_lock_names: running.lost_lock_names,
            reached_time_limit: running.reached_time_limit,
            shutdown_requested: running.shutdown_requested,
            has_drained: running.drains_until.is_some(),
        })
    }

    /// Takes the events that have arrived. Returns how the run ends, if a signal or the loss of a
    /// lock keeps the command from starting.
    fn handle_events_before_start(&self) -> Option<FinishedCommand> {
        for event in self.inbox.try_iter() {
            match event {
                RunEvent::Signal(SIGCHLD | SIGCONT | SIGTSTP) => {}
                RunEvent::Signal(signal) => {
                    return Some(FinishedCommand {
                        was_started: false,
                        process_exit: ProcessExit::Signal(signal),
                        lost_lock_names: Vec::new(),
                        reached_time_limit: false,
                        shutdown_requested: true,
                        has_drained: false,
                        leftovers: None,
                    });
                }
                RunEvent::Lost(name, lost) => {
                    self.report_loss(&name, &lost, None, "the command was not started");
                    return Some(FinishedCommand {
                        was_started: false,
                        process_exit: ProcessExit::Status(self.args.lost_exit_code),
                        lost_lock_names: vec![name],
                        reached_time_limit: is_time_limit(&lost),
                        shutdown_requested: false,
                        has_drained: false,
                        leftovers: None,
                    });
                }
                _ => {}
            }
        }
        None
    }

    /// Releases the locks, reports the result, and returns how the run ended.
    fn release_locks(self, finished: FinishedCommand, was_held_to_the_end: bool) -> RunResult {
        let FinishedCommand {
            process_exit,
            was_started,
            lost_lock_names,
            reached_time_limit,
            shutdown_requested,
            ..
        } = finished;
        // The lock that has reached its time limit is in the list, but does not count as lost.
        let lock_was_lost = if reached_time_limit {
            lost_lock_names.len() > 1
        } else {
            !lost_lock_names.is_empty()
        };
        let Supervisor {
            args,
            messages,
            event_log,
            lock,
            extra_locks,
            ..
        } = self;

        let locks = self.locks.clone();
        let sender = self.sender.clone();

        // Look at the leases before the release takes the locks. Wait less for the store if no lock
        // is left to release, or if somebody has asked `tenure` to end.
        let all_locks = || extra_locks.iter().chain([&lock]);
        let ended_at = Instant::now();
        let shortest_lease = all_locks().map(rest_of_lease).min().unwrap_or_default();
        let has_lost_all = lock_was_lost && all_locks().all(|lock| lock.remaining().is_zero());
        let patience = if has_lost_all {
            self.patience.shortened()
        } else if shutdown_requested {
            self.patience.with_failover().shortened()
        } else {
            self.patience.with_failover()
        };

        // The minimum hold time (`--at-least`) does not apply if the command never started.
        let skips_min_hold = !was_started && args.min_hold.is_some();
        let will_lead_again = args.is_leader_mode && lock_was_lost && !shutdown_requested;
        let mut cleanup = run_cleanup(self.sender, self.inbox, patience, move || {
            if skips_min_hold {
                release_all_without_min_hold(lock, extra_locks);
            } else {
                release_all(lock, extra_locks, &sender);
            }
            if !will_lead_again {
                locks.close();
            }
        });

        if self.locks.capabilities().survives_reconnect {
            let is_within_lease = ended_at.elapsed() < shortest_lease;
            account_for_late_replies(&mut cleanup, was_held_to_the_end, is_within_lease);
        }

        // A release can reveal a loss that nobody had noticed. After any loss, the results of the
        // releases are not reported.
        let found_loss_at_release =
            report_losses_at_release(&cleanup, &lost_lock_names, messages, event_log);
        if !lock_was_lost && !found_loss_at_release && !skips_min_hold {
            report_release_results(args, &cleanup, messages, event_log);
        }

        // The first of these decides how the run ends: a signal that has cut the release short, a
        // loss, the time limit, and the command's own exit.
        if let Some(signal) = cleanup.interrupted_by() {
            return RunResult::from_signal(signal);
        }
        if lock_was_lost || found_loss_at_release {
            return RunResult {
                process_exit: ProcessExit::Status(args.lost_exit_code),
                reason: "lost",
                // If `tenure` did not notice the loss until it released the lock, the command had
                // already finished. Do not restart it.
                should_lead_again: will_lead_again && cleanup.signal.is_none(),
            };
        }
        if reached_time_limit {
            return RunResult {
                process_exit: ProcessExit::Status(exit::TIME_LIMIT),
                reason: "time-limit",
                should_lead_again: false,
            };
        }
        RunResult {
            process_exit,
            reason: match process_exit.signal() {
                None => "command",
                Some(_) => "signal",
            },
            should_lead_again: false,
        }
    }

    fn report_loss(
        &self,
        name: &OsStr,
        lost: &Lost,
        store_problem: Option<&Error>,
        consequence: &str,
    ) {
        let readable_name = escape_unprintable(name.as_bytes());
        let window = self.lock.stop_window(lost);
        let window_ms = u64::try_from(window.as_millis()).unwrap_or(u64::MAX);
        if is_time_limit(lost) {
            let name = escape_unprintable(self.args.name.as_bytes());
            self.messages.print(&format!(
                "the time limit for `{name}` was reached; {consequence}"
            ));
            return self.event_log.report("time-limit", |object| {
                object.number("stop_window_ms", window_ms)
            });
        }
        let cause = match (&lost.cause, store_problem) {
            (Cause::Expired { .. }, Some(why)) => format!("{}: {why}", describe_loss(lost)),
            _ => describe_loss(lost),
        };
        self.messages.print(&format!(
            "`{readable_name}` was lost: {cause}; {consequence}"
        ));
        self.event_log.report("lost", |object| {
            object
                .text("cause", &cause)
                .number("stop_window_ms", window_ms)
                .text("lock", &name.to_string_lossy())
        });
    }
}

/// Reports the losses that only the releases have shown. Returns whether there are any.
fn report_losses_at_release(
    cleanup: &CleanupResult,
    already_reported: &[OsString],
    messages: &Messages,
    event_log: &EventLog,
) -> bool {
    let mut found_loss = false;
    for (name, result) in &cleanup.released {
        if let Err(Error::Lost(lost)) = result
            && !already_reported.contains(name)
            && !is_time_limit(lost)
        {
            found_loss = true;
            let readable_name = escape_unprintable(name.as_bytes());
            let cause = describe_loss(lost);
            messages.print(&format!(
                "`{readable_name}` was lost before the command ended: {cause}"
            ));
            event_log.report("lost", |object| {
                object
                    .text("cause", &cause)
                    .text("lock", &name.to_string_lossy())
            });
        }
    }
    found_loss
}

/// Describes why a lock was lost. Includes the label of the new holder, if it is known.
fn describe_loss(lost: &Lost) -> String {
    let mut lost = lost.clone();
    lost.by = lost.by.map(|label| readable_label(Some(&label)).into());
    lost.to_string()
}

impl RunningCommand<'_> {
    /// Handles events until the command has ended. If `tenure` is terminating the command's process group, this method also waits until the
    /// other processes of the group have ended.
    fn supervise(&mut self) -> ProcessExit {
        loop {
            self.end_leftovers_if_settled();
            if let Some(process_exit) = self.command_exit_status
                && self.can_stop_waiting_for_process_group()
            {
                if let Some(tree) = &self.tree
                    && self.kill_at.is_some()
                {
                    report_survivors(tree, self.supervisor.messages);
                }
                return process_exit;
            }
            match self.next_event() {
                Ok(RunEvent::Signal(SIGCHLD)) => self.handle_child_status_changes(),
                Ok(RunEvent::Signal(SIGCONT)) => self.resume(),
                Ok(RunEvent::Signal(SIGTSTP)) => self.suspend_command_and_self(),
                Ok(RunEvent::Signal(signal)) => self.forward_signal(signal),
                Ok(RunEvent::Lost(name, lost)) => self.handle_loss(&name, &lost),
                Ok(RunEvent::StoreProblem(store_problem)) => self.store_problem = store_problem,
                Ok(_) => {}
                Err(_) => {
                    self.end_drain_if_due();
                    self.kill_if_due();
                    if self.has_groups_to_signal() {
                        self.refresh_tree();
                    }
                }
            }
        }
    }

    /// Returns the command's processes, if nothing has stopped them and that may be a mistake.
    fn take_leftovers(&mut self, process_exit: ProcessExit) -> Option<ProcessTree> {
        let args = self.supervisor.args;
        // A job that ends normally may have started a service on purpose.
        let is_suspect = args.is_leader_mode || process_exit.signal().is_some();
        // The end of process 1 ends all others.
        if !is_suspect || self.kill_at.is_some() || getpid().is_init() || args.quiet {
            return None;
        }
        self.tree.take()
    }

    /// Waits for the next event. Returns `Timeout` when it is time to send KILL, or to check whether the processes have ended.
    fn next_event(&self) -> Result<RunEvent, RecvTimeoutError> {
        let inbox = self.supervisor.inbox;
        let must_poll = self.command_exit_status.is_some()
            || self.killed_at.is_some()
            || self.has_groups_to_signal();
        let timeout = if must_poll {
            Some(GROUP_POLL_INTERVAL)
        } else {
            let deadline = self.kill_at.or(self.drains_until);
            deadline.map(|at| at.saturating_duration_since(Instant::now()))
        };
        match timeout {
            Some(timeout) => inbox.recv_timeout(timeout),
            None => inbox.recv().map_err(RecvTimeoutError::from),
        }
    }

    /// Returns whether `tenure` can stop waiting for the other processes of the group. Call this only after the command itself has ended.
    fn can_stop_waiting_for_process_group(&mut self) -> bool {
        if self.settles_until.is_some() {
            return false;
        }
        if self.kill_at.is_none() && self.killed_at.is_none() {
            return true;
        }
        match (self.group, self.refresh_tree(), self.killed_at) {
            (SignalTarget::CommandOnly, ..) => true,
            // The group looks empty, but the scan of `/proc` can miss a process that was just forked. Send KILL to the group to be safe.
            (_, Some(true), None) => {
                self.send_signal(Signal::KILL);
                true
            }
            (_, Some(true), Some(_)) => true,
            (_, None, Some(_)) => true,
            (_, Some(false), Some(at)) => at.elapsed() > KILL_TIMEOUT,
            (_, _, None) => false,
        }
    }

    fn handle_child_status_changes(&mut self) {
        // A command such as `timeout` leads a group of its own. Only its ID leads to that group.
        // After a normal end of `tenure run`, it does not matter.
        if self.command_exit_status.is_none()
            && let Some(end) = command::peek_at_end(self.command)
            && (self.supervisor.args.is_leader_mode || !end.exited())
        {
            self.remember_descendants();
        }
        while let Some(change) = command::next_change(self.command) {
            match change {
                ProcessChange::Ended(process, process_exit) if process == self.command => {
                    self.handle_command_end(process_exit);
                }
                ProcessChange::Ended(process, _) if process == self.guard_process.id() => {
                    self.guard_process.mark_as_reaped()
                }
                ProcessChange::Stopped(process, signal) if process == self.command => {
                    self.handle_command_stop(signal);
                }
                _ => {}
            }
        }
    }

    fn handle_command_end(&mut self, process_exit: ProcessExit) {
        let process_exit = self.choose_how_to_exit(process_exit);
        self.command_exit_status = Some(process_exit);
        self.shutdown_requested |= matches!(process_exit, ProcessExit::KeyboardSignal(_));
        if let Some(tree) = &mut self.tree {
            tree.mark_command_as_reaped();
        }

        // If Ctrl-C or a signal from `tenure` killed the command, terminate its other processes
        // too. They received the same signal, but may have ignored it.
        let ended_on_request = match process_exit {
            ProcessExit::Signal(signal) => self.sent_signals.contains(&signal),
            ProcessExit::KeyboardSignal(_) => true,
            ProcessExit::Status(_) => false,
        };
        let args = self.supervisor.args;
        if args.end_group || ended_on_request || self.kill_at.is_some() {
            self.end_leftovers();
        } else if args.is_leader_mode && !args.foreground && process_exit.signal().is_some() {
            // The workers of a leader that has crashed would run beside the next leader.
            self.settles_until = Some(Instant::now() + TIME_TO_SETTLE);
        }
    }

    fn end_leftovers_if_settled(&mut self) {
        let Some(until) = self.settles_until else {
            return;
        };
        if self.kill_at.is_some() || until <= Instant::now() || self.refresh_tree() == Some(true) {
            self.settles_until = None;
            self.end_leftovers();
        }
    }

    /// Stops the processes that the command has left behind.
    fn end_leftovers(&mut self) {
        let mut grace = self.grace_of_leftovers();
        // Without /proc, `tenure` cannot see the processes end, and would wait for the whole grace.
        if self.refresh_tree().is_none() {
            grace = grace.min(MAX_GRACE_WITHOUT_PROCFS);
        }
        self.terminate(grace);
    }

    /// Returns how long the processes that the command has left behind may take to end.
    fn grace_of_leftovers(&self) -> Duration {
        let grace = self.supervisor.args.grace;
        let Some(until) = self.drains_until else {
            return grace;
        };
        // Whoever has sent TERM sends KILL soon after one grace, and the success is not stored yet.
        let rest = until.saturating_duration_since(Instant::now());
        rest.max(grace.min(GRACE_AFTER_DRAIN))
    }

    /// Decides how `tenure` exits. Normally, `tenure` ends with the same exit status or signal as the command (`process_exit`). There are
    /// three exceptions:
    ///
    /// - If a signal from the keyboard (such as Ctrl-C) ended the command, `tenure` also sends that signal to `tenure`'s own process group.
    /// - With `--drain`, a command that had to be signalled has not succeeded, so `tenure` terminates itself with TERM.
    /// - If `tenure` sent INT to the command and later had to end the command with KILL, then `tenure` terminates itself with INT.
    fn choose_how_to_exit(&self, process_exit: ProcessExit) -> ProcessExit {
        let was_sent = |signal| self.sent_signals.contains(&signal);
        let terminal = self.terminal.as_ref();
        let command_has_terminal = terminal.is_some_and(Terminal::is_given_to_command);
        match process_exit {
            ProcessExit::Signal(SIGINT) if command_has_terminal && !was_sent(SIGINT) => {
                ProcessExit::KeyboardSignal(Signal::INT)
            }
            ProcessExit::Signal(SIGQUIT) if command_has_terminal && !was_sent(SIGQUIT) => {
                ProcessExit::KeyboardSignal(Signal::QUIT)
            }
            ProcessExit::Signal(SIGKILL) if self.killed_at.is_some() && was_sent(SIGINT) => {
                ProcessExit::Signal(SIGINT)
            }
            ProcessExit::Status(exit::SUCCESS)
                if self.supervisor.args.drain
                    && self.shutdown_requested
                    && self.drains_until.is_none() =>
            {
                ProcessExit::Signal(SIGTERM)
            }
            _ => process_exit,
        }
    }

    fn end_drain_if_due(&mut self) {
        if self.command_exit_status.is_none()
            && self
                .drains_until
                .take_if(|at| *at <= Instant::now())
                .is_some()
        {
            let messages = self.supervisor.messages;
            messages.print("the command has not finished within --grace; sending TERM");
            self.terminate(self.supervisor.args.grace.min(GRACE_AFTER_DRAIN));
        }
    }

    /// Sends TERM to the group. Processes that have not ended after the grace period receive KILL.
    fn terminate(&mut self, grace: Duration) {
        let kill_at = Instant::now() + grace;
        self.kill_at = Some(self.kill_at.map_or(kill_at, |earlier| earlier.min(kill_at)));
        if !grace.is_zero() && !self.sent_signals.contains(&SIGTERM) {
            self.signal_job(Signal::TERM);
            // A stopped process cannot handle TERM until it is resumed.
            self.send_signal(Signal::CONT);
        }
        self.kill_if_due();
    }

    fn kill_if_due(&mut self) {
        if self.killed_at.is_none() && self.kill_at.is_some_and(|at| at <= Instant::now()) {
            self.kill();
            self.supervisor.event_log.report("killed", |object| object);
        }
    }

    fn kill(&mut self) {
        // This ends the group's work at once, however long the search for descendants takes.
        if self.tree.is_some() {
            self.suspend_command();
        }
        if let Some(tree) = &mut self.tree {
            tree.kill_other_groups();
        }
        self.send_signal(Signal::KILL);
        self.killed_at = Some(Instant::now());
    }

    /// Sends a signal that can end the command. TERM and INT also go to the job's other groups.
    fn signal_job(&mut self, signal: Signal) {
        self.sent_signals.push(signal.as_raw());
        // If the signal ends a script, nothing shows afterwards whose children its processes were.
        self.remember_descendants();
        self.send_signal(signal);
        if let Some(tree) = &mut self.tree
            && matches!(signal, Signal::TERM | Signal::INT)
        {
            tree.signal_other_groups(signal);
        }
    }

    fn remember_descendants(&mut self) {
        if let Some(tree) = &mut self.tree {
            tree.refresh();
            self.guard_process.register_tree_to_kill(tree);
        }
    }

    /// Returns whether all processes have ended, or `None` with `--foreground` or without `/proc`.
    fn refresh_tree(&mut self) -> Option<bool> {
        self.tree.as_mut()?.refresh()
    }

    fn has_groups_to_signal(&self) -> bool {
        let tree = self.tree.as_ref();
        tree.is_some_and(ProcessTree::has_groups_to_signal)
    }

    /// Sends a signal to the command and its group.
    fn send_signal(&self, signal: Signal) {
        let command = self.command_exit_status.is_none().then_some(self.command);
        self.group.send_signal(command, signal);
    }

    /// Forwards a signal to the command. If `tenure` is already stopping the command, TERM or INT makes `tenure` send KILL at once.
    fn forward_signal(&mut self, signal: i32) {
        let name = signals::short_name(signal);
        let is_shutdown_signal = matches!(signal, SIGTERM | SIGINT);
        let args = self.supervisor.args;
        if args.drain && signal == SIGTERM && !self.shutdown_requested && self.kill_at.is_none() {
            self.shutdown_requested = true;
            self.drains_until = Some(Instant::now() + args.grace);
            let grace = format_duration(args.grace);
            return (self.supervisor.messages)
                .print(&format!("received TERM; the command has {grace} to finish"));
        }
        self.shutdown_requested |= is_shutdown_signal;
        self.drains_until
            .take_if(|_| is_shutdown_signal && self.command_exit_status.is_none());
        if is_shutdown_signal && self.kill_at.is_some() {
            self.supervisor
                .messages
                .print_verbose(&format!("received {name}; killing the command now"));
            self.kill_at = Some(Instant::now());
            return self.kill_if_due();
        }
        // With --foreground, `tenure` and the command share a process group, so both receive INT and QUIT from the terminal. Do not send
        // the signal a second time.
        let was_delivered_by_terminal = self.supervisor.args.foreground
            && matches!(signal, SIGINT | SIGQUIT)
            && self
                .terminal
                .as_ref()
                .is_some_and(Terminal::is_tenure_in_foreground);
        if !was_delivered_by_terminal && let Some(known_signal) = Signal::from_named_raw(signal) {
            self.signal_job(known_signal);
        }
        self.supervisor
            .event_log
            .report("signal", |object| object.text("signal", &name));
        if is_shutdown_signal && !was_delivered_by_terminal {
            let grace = self.supervisor.args.grace;
            self.kill_at = Some(Instant::now() + grace);
            self.send_signal(Signal::CONT);
            self.supervisor.messages.print_verbose(&format!(
                "sent {name} to the command; KILL follows in {}, or at once after another signal",
                format_duration(grace)
            ));
        }
    }

    fn handle_loss(&mut self, name: &OsStr, lost: &Lost) {
        // Both `resume` and the `on_lost` callback can report the same lost lock. Ignore the second report.
        if self
            .lost_lock_names
            .iter()
            .any(|lost_name| lost_name == name)
        {
            return;
        }
        self.lost_lock_names.push(name.to_owned());
        self.reached_time_limit |= is_time_limit(lost);
        let window = self.supervisor.lock.stop_window(lost);
        let time_until_kill = window.saturating_sub(TIME_RESERVED_FOR_KILL.min(window / 4));
        let on_lost = match is_time_limit(lost) {
            true => OnLost::Term,
            false => self.supervisor.args.on_lost,
        };
        let time_to_stop = match on_lost {
            OnLost::Term => Some(time_until_kill.min(self.supervisor.args.grace)),
            OnLost::Kill => Some(Duration::ZERO),
            OnLost::Ignore => None,
        };
        // KILL may already be scheduled, because of a signal or another lost lock. Do not move KILL to a later time.
        let time_left = self.kill_at.map_or(Duration::MAX, |at| {
            at.saturating_duration_since(Instant::now())
        });
        let time_to_stop = time_to_stop.map(|time| time.min(time_left));
        if let Some(time) = time_to_stop {
            self.terminate(time);
        }
        let consequence = match time_to_stop {
            None => "the command keeps running".to_owned(),
            Some(Duration::ZERO) => "killing the command now".to_owned(),
            Some(time) => format!("the command has {} to stop", format_duration(time)),
        };
        // Report the loss last, so that the report does not delay stopping the command.
        self.supervisor
            .report_loss(name, lost, self.store_problem.as_ref(), &consequence);
    }

    /// Called when a signal such as TSTP has suspended the command. If `tenure` runs in a shell with job control, `tenure` suspends itself
    /// too, so that the shell shows a stopped job.
    fn handle_command_stop(&mut self, signal: i32) {
        if self.is_suspended {
            return;
        }
        let is_stopped_by_terminal = matches!(signal, SIGTSTP | SIGTTIN | SIGTTOU);
        let Some(terminal) = self.terminal.as_mut() else {
            return;
        };
        if let (SIGTTIN | SIGTTOU, SignalTarget::AllProcesses(group), true) =
            (signal, self.group, terminal.is_tenure_in_foreground())
        {
            // The command was suspended because it tried to use the terminal from the background. Move the command to the foreground.
            terminal.give_to_command(group);
            return self.send_signal(Signal::CONT);
        }
        if !shell_can_resume_this_process() {
            // If the terminal has suspended the command (as with Ctrl-Z), resume the command now. There is no shell that can do it later.
            if is_stopped_by_terminal {
                self.send_signal(Signal::CONT);
            }
            return;
        }
        terminal.take_back_from_command();
        self.suspend_command();
        // Suspend the process group of `tenure` too, because a shell expects all processes of a job to stop together.
        let _ = kill_current_process_group(Signal::STOP);
    }

    /// Handles TSTP: suspends the command and `tenure`.
    fn suspend_command_and_self(&mut self) {
        // With --foreground, the terminal has also sent TSTP to the command. So do nothing here. Once the command is suspended,
        // `handle_command_stop` will suspend `tenure` too.
        let waits_for_command_to_suspend =
            self.supervisor.args.foreground && self.terminal.is_some();
        if waits_for_command_to_suspend || !shell_can_resume_this_process() {
            return;
        }
        if let Some(terminal) = self.terminal.as_mut() {
            terminal.take_back_from_command();
        }
        self.suspend_command();
        let _ = low_level::raise(SIGSTOP);
    }

    /// Suspends the command before KILL, or before `tenure` suspends itself and so cannot renew the
    /// lock. The guard process keeps running, so that it can still kill the command if `tenure` dies.
    fn suspend_command(&mut self) {
        self.is_suspended = true;
        self.send_signal(Signal::STOP);
        let _ = kill_process(self.guard_process.id(), Signal::CONT);
    }

    /// Handles CONT: resumes the command. A shell sends CONT when the user resumes `tenure` or brings `tenure` to the foreground.
    fn resume(&mut self) {
        // If a lease has expired while `tenure` was suspended, the command must not continue.
        let mut losses = Vec::new();
        for lock in self
            .supervisor
            .extra_locks
            .iter()
            .chain([&self.supervisor.lock])
        {
            if let Err(Error::Lost(lost)) = lock.check() {
                losses.push((OsStr::from_bytes(lock.name()), lost));
            }
        }
        // Start with the lost lock that leaves the command the least time to stop, because that lock may require an immediate KILL. If
        // another lock came first, `tenure` could send TERM and CONT, and the suspended command would run again.
        losses.sort_by_cached_key(|(_, lost)| self.supervisor.lock.stop_window(lost));
        for (name, lost) in losses {
            self.handle_loss(name, &lost);
        }
        if self.killed_at.is_some() {
            return;
        }
        if let (Some(terminal), SignalTarget::AllProcesses(group), true) = (
            self.terminal.as_mut(),
            self.group,
            Terminal::has_terminal_input_and_output(),
        ) {
            terminal.give_to_command(group);
        }
        self.is_suspended = false;
        self.send_signal(Signal::CONT);
    }
}
