//! Finds out whether a hang-up of the terminal has cut the command short.

use std::thread;
use std::time::{Duration, Instant};

use signal_hook::consts::SIGHUP;

use super::RunningCommand;
use crate::commands::run::terminal::Terminal;
use crate::commands::run::tree::heeds_hup;
use crate::commands::run::{command, signals};

/// The foreground group gets HUP only when the leader of the session exits. A command that reads
/// from the terminal finds the end of its input earlier, and can exit before that. The wait is
/// short, because it delays the record.
const WAIT_FOR_HUP: Duration = Duration::from_millis(250);
const PAUSE: Duration = Duration::from_millis(10);

impl RunningCommand<'_> {
    /// Call this before the command is reaped. Only until then does it show whether it ignores HUP.
    pub(super) fn is_cut_short_by_hang_up(&self) -> bool {
        if !self.terminal.as_ref().is_some_and(Terminal::has_hung_up) || !heeds_hup(self.command) {
            return false;
        }
        let hups_before = signals::hup_count();
        let has_got_hup = || {
            self.sent_signals.contains(&SIGHUP)
                || signals::hup_count() != hups_before
                || self.guard_process.has_got(SIGHUP)
        };
        let may_precede_hup = self.supervisor.args.records_success()
            && (self.terminal.as_ref()).is_some_and(Terminal::is_given_to_command)
            && command::peek_at_end(self.command).is_some_and(|it| it.exit_status() == Some(0));
        let until = Instant::now() + self.within_time_limit(WAIT_FOR_HUP);
        let is_lost = || self.supervisor.all_locks().any(|lock| !lock.is_held());
        while !has_got_hup() {
            if !may_precede_hup || Instant::now() >= until || is_lost() {
                return false;
            }
            thread::sleep(PAUSE);
        }
        true
    }
}
