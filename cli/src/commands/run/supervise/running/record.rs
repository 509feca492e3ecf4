//! Records the outcome of a scheduled job while its other processes still run.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::Instant;

use rustix::process::Signal;
use signal_hook::consts::SIGTERM;
use tenure::Error;
use tenure::blocking::BlockingLock;

use super::{GROUP_POLL_INTERVAL, RunningCommand, time_to_stop};
use crate::commands::run::args::RunArgs;
use crate::commands::run::group::SignalTarget;
use crate::commands::run::supervise::{FinishedCommand, RecordedEnd};
use crate::commands::run::tree::ProcessTree;

impl RunningCommand<'_> {
    /// Returns the outcome, unless there is nothing left to wait for. Later events do not change it.
    pub(super) fn record_if_processes_remain(&mut self) -> Option<FinishedCommand> {
        if self.is_lost_or_stopping() || self.refresh_tree() != Some(false) {
            return None;
        }
        // The write can take long, so Ctrl-C must reach `tenure`, and the guard process must know
        // the other groups.
        if let Some(terminal) = self.terminal.as_mut() {
            terminal.take_back_from_command();
        }
        self.remember_descendants();

        self.is_outcome_final = true;
        let mut finished = self.outcome();
        finished.recorded = self.record_under_watch(&finished);
        Some(finished)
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
