//! Carries out the [waits](crate::commands::run::leftovers) for what a command has left behind.

use std::mem;
use std::time::{Duration, Instant};

use rustix::process::getpid;
use signal_hook::consts::{SIGCHLD, SIGCONT, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGURG};

use super::{GROUP_POLL_INTERVAL, RunningCommand};
use crate::commands::run::inbox::RunEvent;
use crate::commands::run::leftovers::{self, Awaited, End, Ending, Wait};
use crate::commands::run::signals::received_shutdown;
use crate::commands::run::supervise::FinishedCommand;
use crate::commands::run::terminal::Terminal;
use crate::commands::run::tree::Process;
use crate::duration::WaitLimit;
use crate::exit::{self, ProcessExit};

/// Each poll searches `/proc`. The end of an orphan needs no poll, because it sends CHLD.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter wait needs no explanation, as for a `tee` or for the start of `nohup`.
const SILENT_WAIT: Duration = Duration::from_millis(250);

impl RunningCommand<'_> {
    /// Takes the waits in turn, and begins a stop if one calls for it. Returns the outcome if it is
    /// recorded already.
    pub(super) fn deal_with_leftovers(&mut self, ending: Ending) -> Option<FinishedCommand> {
        let (messages, ended_at) = (self.supervisor.messages, Instant::now());
        let (mut recorded, mut needs_more_time) = (None, false);
        for wait in leftovers::waits(self.supervisor.args, ending) {
            let left = self.wait(wait);
            let waited = ended_at.elapsed();
            let is_stopping = self.kill_at.is_some();
            if wait.awaited == Awaited::Work && !wait.bound.is_zero() {
                let has_used_up_drain = self.drains_until.is_some_and(|at| at <= Instant::now());
                if is_stopping && self.shutdown_requested {
                    self.revoke_success(received_shutdown().unwrap_or(SIGTERM));
                } else if (wait.end == End::Record || self.waits_forever())
                    && has_used_up_drain
                    && !left.is_empty()
                {
                    self.revoke_success(SIGTERM);
                }
                needs_more_time = !left.is_empty() && !has_used_up_drain;
            }
            match wait.end {
                End::Record if !is_stopping => {
                    recorded = self.record_if_processes_remain();
                    self.warn_of_work_beyond_a_stop(left, waited);
                }
                End::Stop | End::Warn
                    if wait.awaited == Awaited::Work && left.is_empty() && !is_stopping => {}
                End::Stop if !self.stops_nothing => {
                    let is_silent = wait.awaited == Awaited::All && wait.bound < SILENT_WAIT;
                    if !left.is_empty() && !is_silent {
                        leftovers::report_stop(&left, needs_more_time, waited, messages);
                    }
                    self.end_leftovers();
                    break;
                }
                _ if is_stopping => {
                    self.end_leftovers();
                    break;
                }
                _ => {
                    // The end of process 1 ends all others.
                    let are_doomed = wait.awaited == Awaited::All && getpid().is_init();
                    if !left.is_empty() && !are_doomed {
                        leftovers::warn(&left, wait.awaited, waited, messages);
                    }
                    break;
                }
            }
        }
        recorded
    }

    /// No later wait sees an orphan with a log in another group.
    fn warn_of_work_beyond_a_stop(&self, mut left: Vec<Process>, waited: Duration) {
        let Some(tree) = &self.tree else { return };
        left.retain(|it| tree.is_beyond_a_stop(it));
        if !left.is_empty() {
            leftovers::warn(&left, Awaited::Work, waited, self.supervisor.messages);
        }
    }

    /// Handles events until the processes have ended or the wait is over. Returns those that remain.
    fn wait(&mut self, wait: Wait) -> Vec<Process> {
        let began = Instant::now();
        let bound = match wait.ends_before_limit {
            true => self.within_time_limit(wait.bound),
            false => wait.bound,
        };
        let (mut has_begun, mut is_reported) = (false, false);
        while !wait.bound.is_zero() {
            // Without `/proc`, only time gives a filter a chance before a stop.
            let is_blind = wait.end == End::Stop && !self.supervisor.args.is_scheduled;
            let left = match self.find(wait.awaited) {
                Some(left) if !left.is_empty() => left,
                None if is_blind => Vec::new(),
                _ => break,
            };
            let to_drain_end = self
                .drains_until
                .map(|at| at.saturating_duration_since(Instant::now()));
            let rest = bound.saturating_sub(began.elapsed());
            let rest = rest.min(to_drain_end.unwrap_or(Duration::MAX));
            if rest.is_zero() || self.is_lost_or_stopping() {
                return left;
            }

            if !mem::replace(&mut has_begun, true) {
                self.begin_wait(wait);
            }
            if began.elapsed() >= SILENT_WAIT && !mem::replace(&mut is_reported, true) {
                leftovers::report_wait(wait, bound, &left, self.supervisor.messages);
            }
            let pause = (began.elapsed() / 4).clamp(GROUP_POLL_INTERVAL, MAX_POLL_INTERVAL);
            for event in self.next_events(pause.min(rest)) {
                if self.ends_only_the_wait(wait, &event) {
                    self.shutdown_requested |= received_shutdown().is_some();
                    self.was_wait_interrupted = matches!(event, RunEvent::Signal(SIGINT))
                        && (self.terminal.as_ref()).is_some_and(Terminal::is_tenure_in_foreground);
                    // The record must show the loss. A leader has none, and must not start again.
                    if let RunEvent::Lost(name, lost) = &event
                        && !self.supervisor.args.is_leader_mode
                    {
                        self.handle_loss(name, lost);
                    }
                    return left;
                }
                self.handle_event_in_wait(wait, event);
                if self.is_lost_or_stopping() {
                    // The report of the stop or the loss speaks for the work.
                    return if wait.awaited == Awaited::All {
                        left
                    } else {
                        Vec::new()
                    };
                }
            }
            self.reap_orphans();
        }
        Vec::new()
    }

    fn begin_wait(&mut self, wait: Wait) {
        // Background processes ignore Ctrl-C, so it must reach `tenure`.
        if let Some(terminal) = self.terminal.as_mut() {
            terminal.take_back_from_command();
        }
        if (wait.awaited, wait.end) == (Awaited::All, End::Warn) {
            self.stop_nothing();
        } else if !self.stops_nothing {
            // If `tenure` is killed meanwhile, the guard process must find the orphans too.
            self.remember_descendants();
        }
    }

    /// The time limit must not fail a command that has ended in time, and its record takes time too.
    pub(super) fn within_time_limit(&self, bound: Duration) -> Duration {
        let half = |at: Instant| at.saturating_duration_since(Instant::now()) / 2;
        self.time_limit_at.map_or(bound, |at| bound.min(half(at)))
    }

    /// Returns `None` if the processes cannot be seen.
    fn find(&mut self, awaited: Awaited) -> Option<Vec<Process>> {
        if awaited == Awaited::Work {
            return Some(self.find_work());
        }
        let tree = self.tree.as_mut()?;
        tree.refresh().map(|_| tree.running().to_vec())
    }

    /// Returns nothing once a stop has begun or a lock is lost.
    fn find_work(&mut self) -> Vec<Process> {
        let (is_held, is_all_work) = (!self.is_lost_or_stopping(), self.waits_forever());
        let Some(tree) = self.tree.as_mut().filter(|_| is_held) else {
            return Vec::new();
        };
        let mut work = match self.stops_nothing {
            true => Vec::new(),
            false => tree.find_work(),
        };
        if !work.is_empty() && !is_all_work {
            return work;
        }

        let possible = tree.find_possible_work();
        if is_all_work {
            tree.remember(possible.iter().map(Process::identity));
            work.retain(|it| possible.iter().all(|other| other.id != it.id));
        } else if !possible.is_empty() && !self.supervisor.args.is_scheduled {
            // These may be services, and a stop would hit their whole group. A schedule stops that anyway.
            self.stop_nothing();
        }
        [work, possible].concat()
    }

    fn stop_nothing(&mut self) {
        if !mem::replace(&mut self.stops_nothing, true) {
            self.guard_process.dismiss();
        }
    }

    fn waits_forever(&self) -> bool {
        self.supervisor.args.wait_for_work == Some(WaitLimit::Forever)
    }

    /// Returns whether an event ends the wait without reaching the processes.
    fn ends_only_the_wait(&self, wait: Wait, event: &RunEvent) -> bool {
        match *event {
            RunEvent::Signal(SIGCHLD | SIGCONT | SIGURG) => false,
            // Even Ctrl-Z would suspend a service.
            RunEvent::Signal(signal) if self.stops_nothing => !self.begins_drain(signal),
            // Whoever loses patience does not want to stop the services of a finished script.
            RunEvent::Signal(SIGINT) => wait.end == End::Warn,
            RunEvent::Lost(..) => self.stops_nothing,
            _ => false,
        }
    }

    fn handle_event_in_wait(&mut self, wait: Wait, event: RunEvent) {
        match event {
            // `resume` would stop the processes after a loss.
            RunEvent::Signal(SIGCONT) if self.stops_nothing => return,
            // The work gets these signals, and most programs die of them.
            RunEvent::Signal(signal @ (SIGHUP | SIGQUIT)) if wait.awaited == Awaited::Work => {
                self.revoke_success(signal);
            }
            _ => {}
        }
        self.handle_event(event);
    }

    /// A job whose work is stopped has not succeeded, although its command has.
    fn revoke_success(&mut self, signal: i32) {
        if self.command_exit_status == Some(ProcessExit::Status(exit::SUCCESS)) {
            self.command_exit_status = Some(ProcessExit::Signal(signal));
        }
    }
}
