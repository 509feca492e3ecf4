//! Moves the command to the foreground of the terminal, and later returns `tenure` to the
//! foreground. Only the foreground process group can read from a terminal.

use std::fs::File;
use std::io::{IsTerminal as _, stdin, stdout};

use nix::sys::signal::{SigSet, Signal as NixSignal};
use rustix::process::{Pid, getpgid, getpgrp, getsid};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

/// The controlling terminal of this process.
pub(super) struct Terminal {
    device: File,
    /// Whether `tenure` has moved the command's process group to the foreground.
    is_given_to_command: bool,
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
            is_given_to_command: false,
        })
    }

    /// Returns whether both standard input and standard output are terminals, which suggests that
    /// the command is interactive.
    ///
    /// `tenure` moves an interactive command to the foreground at once. A command in a pipeline
    /// stays in the background until it uses the terminal, because another program in the pipeline,
    /// such as `less`, may need the terminal.
    pub(super) fn has_terminal_input_and_output() -> bool {
        stdin().is_terminal() && stdout().is_terminal()
    }

    /// Makes `group` the foreground process group of the terminal. Does nothing if `tenure` itself
    /// is in the background.
    pub(super) fn give_to_command(&mut self, group: Pid) {
        if !self.is_given_to_command && self.is_tenure_in_foreground() {
            self.is_given_to_command = tcsetpgrp(&self.device, group).is_ok();
        }
    }

    pub(super) fn is_given_to_command(&self) -> bool {
        self.is_given_to_command
    }

    /// Returns whether `tenure` is in the foreground process group of the terminal.
    pub(super) fn is_tenure_in_foreground(&self) -> bool {
        tcgetpgrp(&self.device).is_ok_and(|group| group == getpgrp())
    }

    /// Moves `tenure` back to the foreground of the terminal. Does nothing unless `tenure` has
    /// given the terminal to the command.
    pub(super) fn take_back_from_command(&mut self) {
        if !self.is_given_to_command {
            return;
        }
        self.is_given_to_command = false;
        // `tenure` is in the background now, so `tcsetpgrp` would suspend it with SIGTTOU. Block
        // that signal during the call.
        let mask = SigSet::from(NixSignal::SIGTTOU);
        let _ = mask.thread_block();
        let _ = tcsetpgrp(&self.device, getpgrp());
        let _ = mask.thread_unblock();
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.take_back_from_command();
    }
}

/// Returns whether a shell could resume this process if it were suspended. This is assumed to be
/// true if the session leader, usually a shell, is alive and in a different process group than this
/// process.
pub(super) fn shell_can_resume_this_process() -> bool {
    getsid(None).is_ok_and(|shell| shell != getpgrp() && getpgid(Some(shell)).is_ok())
}
