//! Moves the command to the foreground of the terminal, and later returns `tenure` to the
//! foreground. Only the foreground process group can read from a terminal.

use std::fs::File;
use std::io::{IsTerminal as _, stderr, stdin, stdout};

use nix::sys::signal::{SigSet, Signal as NixSignal};
use nix::unistd;
use rustix::io::Errno;
use rustix::process::{Pid, getpgid, getpgrp, getsid, test_kill_process_group};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use signal_hook::consts::SIGTSTP;

use super::input::is_pipe;
use super::tree::belongs_to_shell;

/// The controlling terminal of this process.
pub(super) struct Terminal {
    device: File,
    /// The command's process group, if `tenure` has moved it to the foreground.
    given_to: Option<Pid>,
}

impl Terminal {
    /// Opens the controlling terminal. Returns `None` if this process has none.
    pub(super) fn open() -> Option<Terminal> {
        let device = File::options()
            .read(true)
            .write(true)
            .open("/dev/tty")
            .ok()?;
        Some(Terminal {
            device,
            given_to: None,
        })
    }

    /// Returns whether the command gets the terminal at once. A program can check that before it
    /// asks a question.
    ///
    /// A command in a pipeline stays in the background until it uses the terminal, because another
    /// program in the pipeline, such as `less`, may need the terminal.
    pub(super) fn is_for_command() -> bool {
        let is_in_pipeline = || is_pipe(stdout()) || is_pipe(stderr());
        stdin().is_terminal() && (stdout().is_terminal() || !is_in_pipeline())
    }

    /// Makes `group` the foreground process group of the terminal. Does nothing if `tenure` itself
    /// is in the background.
    pub(super) fn give_to_command(&mut self, group: Pid) {
        if self.given_to.is_none() && self.is_tenure_in_foreground() {
            // Another `tenure` in this process group may just have given the terminal away.
            let result = set_foreground(&self.device, group);
            self.given_to = result.is_ok().then_some(group);
        }
    }

    pub(super) fn is_given_to_command(&self) -> bool {
        self.given_to.is_some()
    }

    pub(super) fn has_hung_up(&self) -> bool {
        matches!(tcgetpgrp(&self.device), Err(Errno::IO | Errno::NOTTY))
    }

    /// Returns whether `tenure` is in the foreground process group of the terminal.
    pub(super) fn is_tenure_in_foreground(&self) -> bool {
        tcgetpgrp(&self.device).is_ok_and(|group| group == getpgrp())
    }

    /// Moves `tenure` back to the foreground of the terminal. Does nothing unless `tenure` has
    /// given the terminal to the command.
    pub(super) fn take_back_from_command(&mut self) {
        let Some(given_to) = self.given_to.take() else {
            return;
        };
        // The shell takes the terminal when the caller of `tenure` ends or is suspended. It would
        // exit if it lost the terminal at its prompt.
        let is_taken = tcgetpgrp(&self.device).is_ok_and(|group| {
            let exists = test_kill_process_group(group) != Err(Errno::SRCH);
            group != given_to && exists && belongs_to_shell(group) != Some(false)
        });
        if !is_taken {
            let _ = set_foreground(&self.device, getpgrp());
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.take_back_from_command();
    }
}

/// Gives the terminal to `group`. In the background, the system would send TTOU and repeat the call
/// without end, so that signal is blocked meanwhile.
fn set_foreground(terminal: &File, group: Pid) -> Result<(), Errno> {
    let mask = SigSet::from(NixSignal::SIGTTOU);
    let _ = mask.thread_block();
    let result = tcsetpgrp(terminal, group);
    let _ = mask.thread_unblock();
    result
}

/// Returns whether TSTP, TTIN or TTOU should suspend this process. Without a terminal, there is no
/// job control. In the foreground, the last two are late or come from another program.
pub(super) fn should_suspend(signal: i32) -> bool {
    let applies = |terminal: Terminal| {
        signal == SIGTSTP || (!terminal.is_tenure_in_foreground() && is_job_of_parent())
    };
    Terminal::open().is_some_and(applies) && shell_can_resume_this_process()
}

/// Returns whether the parent waits for the suspension of this process, as a shell does. Nobody
/// waits for a process inside a script, so CONT could come before it has suspended itself.
fn is_job_of_parent() -> bool {
    let parent = Some(unistd::getppid());
    unistd::getsid(parent) == unistd::getsid(None)
        && unistd::getpgid(parent) != unistd::getpgid(None)
}

/// Returns whether a shell could resume this process if it were suspended. This is assumed to be
/// true if the session leader, usually a shell, is alive and in a different process group than this
/// process.
pub(super) fn shell_can_resume_this_process() -> bool {
    getsid(None).is_ok_and(|shell| shell != getpgrp() && getpgid(Some(shell)).is_ok())
}
