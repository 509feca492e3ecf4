//! Sends signals to the processes of the command.

use rustix::process::{Pid, Signal, getpgid, kill_process, kill_process_group};

/// The processes to which `tenure` sends signals.
#[derive(Clone, Copy, Debug)]
pub(super) enum SignalTarget {
    /// The whole process group: the guard process (its leader), the command, and the processes that
    /// the command has started.
    AllProcesses(Pid),
    /// With `--foreground`, `tenure` sends signals only to the command.
    CommandOnly,
}

impl SignalTarget {
    /// Sends a signal. `command` is the process ID of the command. Once the command has been
    /// reaped, the system may reuse this ID, so pass `None` instead.
    pub(super) fn send_signal(self, command: Option<Pid>, signal: Signal) {
        // Ignore errors: they mean that the process has already ended.
        if let SignalTarget::AllProcesses(group) = self {
            let _ = kill_process_group(group, signal);
        }
        let Some(command) = command else { return };
        let current_group = getpgid(Some(command)).ok();
        let _ = match self {
            SignalTarget::AllProcesses(group) if current_group == Some(group) => return,
            // The command has created its own process group, for example with `setsid`. Signal that
            // whole group, to reach the command's child processes too.
            SignalTarget::AllProcesses(_) if current_group == Some(command) => {
                kill_process_group(command, signal)
            }
            _ => kill_process(command, signal),
        };
    }
}
