//! Lets the processes that a scheduled job has left behind end by themselves.
//!
//! A shell does not wait for a filter in `>(..)`, which still has output to write. The outcome is
//! recorded before the wait. Otherwise a time limit, a loss or KILL would repeat a finished job.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use signal_hook::consts::SIGTERM;
use tenure::Error;
use tenure::blocking::BlockingLock;

use super::{GROUP_POLL_INTERVAL, RunningCommand, time_to_stop};
use crate::commands::run::args::RunArgs;
use crate::commands::run::group::SignalTarget;
use crate::commands::run::leftovers::report_stop;
use crate::commands::run::supervise::{FinishedCommand, RecordedEnd};
use crate::commands::run::tree::ProcessTree;
use crate::output::format_duration;

/// How long the processes get no signal after the end of the command.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// Each poll searches `/proc`, which is slow on a large host.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl RunningCommand<'_> {
    /// Returns whether `tenure` sees processes of the job, and has no reason to stop them yet.
    pub(super) fn can_leftovers_settle(&mut self) -> bool {
        self.kill_at.is_none()
            && self.lost_lock_names.is_empty()
            && self.refresh_tree() == Some(false)
    }

    /// Records the outcome, waits for the job's other processes, and stops those that remain.
    pub(super) fn record_and_settle(&mut self, finished: &mut FinishedCommand) {
        let ended_at = Instant::now();
        let messages = self.supervisor.messages;
        // Background processes ignore Ctrl-C, so it must reach `tenure`.
        if let Some(terminal) = self.terminal.as_mut() {
            terminal.take_back_from_command();
        }

        // If `tenure` is killed meanwhile, the guard process must find those in other groups too.
        self.remember_descendants();
        finished.recorded = self.record_under_watch(finished);
        messages.print_verbose(&format!(
            "the command has ended; its other processes have up to {} to end",
            format_duration(MAX_WAIT)
        ));
        while self.can_leftovers_settle()
            && let Some(pause) = next_pause(ended_at, self.drains_until, Instant::now())
        {
            self.handle_event(self.supervisor.inbox.recv_timeout(pause));
        }

        if let Some(tree) = &self.tree {
            report_stop(tree, ended_at.elapsed(), messages);
        }
        self.end_leftovers();
        self.supervise();
        // This only shortens the wait for the release, once the outcome is recorded.
        finished.shutdown_requested |= self.shutdown_requested && finished.recorded.is_some();
    }

    /// Records the outcome. Returns `None` if the system refuses the thread of the [`LossWatch`].
    /// The supervisor then records the same outcome after the processes have ended.
    fn record_under_watch(&mut self, finished: &FinishedCommand) -> Option<RecordedEnd> {
        let supervisor = self.supervisor;
        let watch = LossWatch {
            args: supervisor.args,
            locks: supervisor.all_locks().collect(),
            group: self.group,
            tree: self.tree.as_mut()?,
            sent_signals: &mut self.sent_signals,
            kill_at: &mut self.kill_at,
        };
        thread::scope(|scope| {
            let (_watching, stopped) = channel();
            let thread = thread::Builder::new().name("tenure-settle".to_owned());
            thread
                .spawn_scoped(scope, move || watch.run(&stopped))
                .ok()?;
            Some(supervisor.record_end(Ok(finished)))
        })
    }
}

/// Stops the processes after a loss, while the main thread writes the record and handles no events.
/// During an outage, that write lasts until another client can acquire the lock.
struct LossWatch<'a> {
    args: &'a RunArgs,
    locks: Vec<&'a BlockingLock>,
    group: SignalTarget,
    tree: &'a mut ProcessTree,
    sent_signals: &'a mut Vec<i32>,
    kill_at: &'a mut Option<Instant>,
}

impl LossWatch<'_> {
    /// Runs until the sender of `stopped` is dropped. The main thread then continues the stop.
    fn run(self, stopped: &Receiver<()>) {
        while stopped.recv_timeout(GROUP_POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let now = Instant::now();
            let times = self.locks.iter().filter_map(|lock| match lock.check() {
                Err(Error::Lost(lost)) => time_to_stop(self.args, &lost, lock.stop_window(&lost)),
                _ => None,
            });
            *self.kill_at = times.map(|time| now + time).chain(*self.kill_at).min();
            let Some(kill_at) = *self.kill_at else {
                continue;
            };

            if kill_at <= now {
                self.tree.kill_other_groups();
                return self.group.send_signal(None, Signal::KILL);
            }
            if !self.sent_signals.contains(&SIGTERM) {
                self.sent_signals.push(SIGTERM);
                self.tree.refresh();
                self.group.send_signal(None, Signal::TERM);
                self.group.send_signal(None, Signal::CONT);
                self.tree.signal_other_groups(Signal::TERM);
            } else if self.tree.has_groups_to_signal() {
                self.tree.refresh();
            }
        }
    }
}

/// Returns the time until the next poll, or `None` if the wait is over. It does not outlast the
/// grace of a drain, because whoever has sent TERM sends KILL soon after that.
fn next_pause(ended_at: Instant, drains_until: Option<Instant>, now: Instant) -> Option<Duration> {
    let limit = ended_at + MAX_WAIT;
    let until = drains_until.map_or(limit, |until| until.min(limit));
    (now < until).then(|| POLL_INTERVAL.min(until - now))
}
