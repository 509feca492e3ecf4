//! Sends signals to the processes of the command.

use std::fs;

use rustix::process::{Pid, Signal, getpgid, getpid, kill_process, kill_process_group};

/// The processes to which `tenure` sends signals.
#[derive(Clone, Copy, Debug)]
pub(super) enum SignalTarget {
    /// The whole process group: the guard process (its leader), the command, and the processes that the command has started.
    AllProcesses(Pid),
    /// With `--foreground`, `tenure` sends signals only to the command.
    CommandOnly,
}

impl SignalTarget {
    /// Sends a signal. `command` is the process ID of the command. Once the command has been reaped, the system may reuse this ID, so pass
    /// `None` instead.
    pub(super) fn send_signal(self, command: Option<Pid>, signal: Signal) {
        // Ignore errors: they mean that the process has already ended.
        if let SignalTarget::AllProcesses(group) = self {
            let _ = kill_process_group(group, signal);
        }
        let Some(command) = command else { return };
        let current_group = getpgid(Some(command)).ok();
        let _ = match self {
            SignalTarget::AllProcesses(group) if current_group == Some(group) => return,
            // The command has created its own process group, for example with `setsid`. Signal that whole group, to reach the command's
            // child processes too.
            SignalTarget::AllProcesses(_) if current_group == Some(command) => {
                kill_process_group(command, signal)
            }
            _ => kill_process(command, signal),
        };
    }

    /// Returns whether all processes of the group have ended, except for the guard process. Returns `None` if `--foreground` is set or
    /// `/proc` cannot be used.
    pub(super) fn have_all_processes_ended(self) -> Option<bool> {
        let SignalTarget::AllProcesses(group) = self else {
            return None;
        };
        // If /proc belongs to another PID namespace, its process IDs do not match ours, so do not use it.
        let own_pid = fs::read_link("/proc/self").ok()?;
        if own_pid.to_str() != Some(&getpid().to_string()) {
            return None;
        }
        let group_id = group.to_string();
        for entry in fs::read_dir("/proc").ok()?.flatten() {
            let name = entry.file_name();
            let is_process = name
                .as_encoded_bytes()
                .first()
                .is_some_and(u8::is_ascii_digit);
            if !is_process || name == *group_id {
                continue;
            }
            let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
            if is_running_in_group(&stat, &group_id) {
                return Some(false);
            }
        }
        Some(true)
    }
}

/// Returns whether a process belongs to this group and has not ended. `stat` is the content of `/proc/PID/stat`.
fn is_running_in_group(stat: &str, group: &str) -> bool {
    // The program name is in parentheses and can itself contain parentheses. So the other fields begin after the last closing parenthesis.
    let fields = stat.rsplit_once(") ").map_or("", |(_, fields)| fields);
    let mut fields = fields.split(' ');
    let state = fields.next();
    !matches!(state, None | Some("" | "Z" | "X")) && fields.nth(1) == Some(group)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_belongs_to_its_group_until_it_exits() {
        assert!(is_running_in_group("7 (sh) S 1 42 42 0 -1", "42"));
        assert!(is_running_in_group("7 (a) Z 1 9 (b) D 1 42 42 0 -1", "42"));
        assert!(!is_running_in_group("7 (sh) Z 1 42 42 0 -1", "42"));
        assert!(!is_running_in_group("7 (sh) S 42 43 42 0 -1", "42"));
        assert!(!is_running_in_group("", "42"));
    }
}
