//! Gives the terminal to the command, and takes the terminal back. Only one process group at a time can read from a terminal.

use std::fs::File;
use std::io::{IsTerminal as _, stdin, stdout};

use nix::sys::signal::{SigSet, Signal as NixSignal};
use rustix::process::{Pid, getpgid, getpgrp, getsid};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

/// The terminal of the session to which this process belongs.
pub(super) struct Terminal {
    device: File,
    /// Whether another process group has received the terminal from `tenure`.
    is_handed_over: bool,
}

impl Terminal {
    /// Opens the terminal of the session. Returns `None` if the session has no terminal.
    pub(super) fn open() -> Option<Terminal> {
        let device = File::options()
            .read(true)
            .write(true)
            .open("/dev/tty")
            .ok()?;
        Some(Terminal {
            device,
            is_handed_over: false,
        })
    }

    /// Returns whether standard input and standard output are both a terminal. If they are, the command probably needs the terminal.
    ///
    /// In a pipeline, another program such as a pager may need the terminal. So in a pipeline, `tenure` hands the terminal over only when
    /// the command tries to use it.
    pub(super) fn has_terminal_input_and_output() -> bool {
        stdin().is_terminal() && stdout().is_terminal()
    }

    /// Gives the terminal to a process group. Does nothing if this process runs in the background, because another group then has the
    /// terminal.
    pub(super) fn hand_over(&mut self, group: Pid) {
        if !self.is_handed_over && self.is_tenure_in_foreground() {
            self.is_handed_over = tcsetpgrp(&self.device, group).is_ok();
        }
    }

    pub(super) fn is_handed_over(&self) -> bool {
        self.is_handed_over
    }

    /// Returns whether the process group of `tenure` has the terminal.
    pub(super) fn is_tenure_in_foreground(&self) -> bool {
        tcgetpgrp(&self.device).is_ok_and(|group| group == getpgrp())
    }

    /// Takes the terminal back, if it was handed over.
    pub(super) fn take_back(&mut self) {
        if !self.is_handed_over {
            return;
        }
        self.is_handed_over = false;
        // `tenure` is a background process now. The kernel sends SIGTTOU to a background process that takes the terminal. Block this
        // signal, because it would stop `tenure`.
        let mask = SigSet::from(NixSignal::SIGTTOU);
        let _ = mask.thread_block();
        let _ = tcsetpgrp(&self.device, getpgrp());
        let _ = mask.thread_unblock();
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.take_back();
    }
}

/// Returns whether a shell could resume this process if it were suspended. Assumes that the session leader is the shell, which must be
/// alive and in another process group.
pub(super) fn can_be_resumed() -> bool {
    getsid(None).is_ok_and(|shell| shell != getpgrp() && getpgid(Some(shell)).is_ok())
}
