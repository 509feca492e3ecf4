//! Defines the exit statuses of `tenure`, and ends the process.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, io};

use rustix::process::{Resource, Rlimit, Signal, getpid, kill_current_process_group, setrlimit};
use signal_hook::consts::SIGKILL;
use signal_hook::low_level::emulate_default_handler;
use tenure::{ConnectionFault, Error, Failure, Reason, ServerError, StoreFault, UnsuitableServer};

pub(crate) const SUCCESS: u8 = 0;
/// The job has not succeeded within `--done-within`.
pub(crate) const NOT_DONE: u8 = 1;
/// A bad option, URL, duration or name, or a URL that does not fit its server.
pub(crate) const USAGE: u8 = 64;
/// An earlier run with `--at-most-once` has not succeeded, so the command was not run.
pub(crate) const INTERRUPTED: u8 = 65;
/// The store cannot be reached, does not accept requests at the moment, or cannot be used for
/// locks.
pub(crate) const UNAVAILABLE: u8 = 69;
/// A bug in `tenure`.
pub(crate) const BUG: u8 = 70;
/// The system cannot start a process or thread, or does not allow this process to open enough
/// files.
pub(crate) const OS_ERROR: u8 = 71;
/// The file of the default store cannot be created.
pub(crate) const CANNOT_CREATE_STORE: u8 = 73;
/// The events or the output cannot be written.
pub(crate) const CANNOT_WRITE: u8 = 74;
/// Another client holds the lock.
pub(crate) const REFUSED: u8 = 75;
/// The lock was lost while the command ran.
pub(crate) const LOST: u8 = 76;
/// The store denies access to this user, because the password is wrong or permissions are missing.
pub(crate) const ACCESS_DENIED: u8 = 77;
/// The command was stopped because of `--time-limit`. `timeout` has the same status.
pub(crate) const TIME_LIMIT: u8 = 124;
/// The command was found, but cannot be run.
pub(crate) const CANNOT_RUN: u8 = 126;
/// The command was not found.
pub(crate) const NOT_FOUND: u8 = 127;

/// The file or command that gives the login. A process uses only one store.
static LOGIN_SOURCE: OnceLock<String> = OnceLock::new();

/// Makes each error about denied access name `source`.
pub(crate) fn set_login_source(source: String) {
    let _ = LOGIN_SOURCE.set(source);
}

pub(crate) fn login_source() -> Option<&'static str> {
    LOGIN_SOURCE.get().map(String::as_str)
}

static INTERRUPTS_CALLER: AtomicBool = AtomicBool::new(false);

/// Passes on a Ctrl-C that the command has handled. Not sooner, because a caller such as Python
/// answers with KILL, which would cut the command's clean-up short and leave the lock taken.
pub(crate) fn interrupt_caller_at_exit() {
    INTERRUPTS_CALLER.store(true, Ordering::SeqCst);
}

/// How the `tenure` process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessExit {
    /// `tenure` exits with this status.
    Status(u8),
    /// `tenure` terminates itself with this signal, because it received the signal or because the
    /// signal killed the command.
    Signal(i32),
    /// The user pressed a key such as Ctrl-C, and the resulting signal killed the command. `tenure`
    /// terminates itself with the same signal.
    ///
    /// The terminal sends the signal only to the command's process group. `tenure` forwards the
    /// signal to its own process group, so that a script that started `tenure` stops too.
    KeyboardSignal(Signal),
}

/// An error with its exit status.
#[derive(Debug)]
pub(crate) struct ExitError {
    pub(crate) status: u8,
    /// The `reason` in the `exit` event.
    pub(crate) reason: &'static str,
    /// The error message.
    pub(crate) text: String,
}

impl ProcessExit {
    /// Returns the exit status that a shell shows in `$?`.
    pub(crate) fn status(self) -> u8 {
        match self {
            ProcessExit::Status(status) => status,
            _ => u8::try_from(128 + self.signal().unwrap_or_default()).unwrap_or(u8::MAX),
        }
    }

    /// Returns the signal that ends this process, or `None` if the process exits with a status.
    pub(crate) fn signal(self) -> Option<i32> {
        match self {
            ProcessExit::Status(_) => None,
            ProcessExit::Signal(signal) => Some(signal),
            ProcessExit::KeyboardSignal(signal) => Some(signal.as_raw()),
        }
    }

    /// Ends this process.
    pub(crate) fn exit_process(self) -> ! {
        if let ProcessExit::KeyboardSignal(signal) = self {
            // Ctrl-C should also stop a shell script that called `tenure`. The script stops only if
            // INT both reaches the shell and kills `tenure`. So send the signal to the process
            // group, which contains both the shell and `tenure`.
            let _ = kill_current_process_group(signal);
        } else if INTERRUPTS_CALLER.load(Ordering::SeqCst) {
            let _ = kill_current_process_group(Signal::INT);
        }
        if let Some(signal) = self.signal() {
            terminate_with_signal(signal);
        }
        std::process::exit(self.status().into())
    }
}

/// Terminates this process with `signal`. Exiting with a status would not be the same: parent
/// processes such as systemd check whether a child was killed by a signal.
///
/// Does nothing if this process has PID 1, as in a container, because PID 1 cannot kill itself with
/// a signal. Also does nothing if `signal` is KILL, because the parent would conclude that another
/// process has killed `tenure`.
fn terminate_with_signal(signal: i32) {
    if getpid().is_init() || signal == SIGKILL {
        return;
    }
    // Disable the core dump, because a core dump of `tenure` would not be useful.
    let no_core_dump = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    let _ = setrlimit(Resource::Core, no_core_dump);
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
    let _ = emulate_default_handler(signal);
}

impl ExitError {
    pub(crate) fn new(status: u8, reason: &'static str, text: impl Into<String>) -> ExitError {
        let text = text.into();
        ExitError {
            status,
            reason,
            text,
        }
    }

    pub(crate) fn usage(text: impl Into<String>) -> ExitError {
        ExitError::new(USAGE, "usage", text)
    }

    pub(crate) fn no_thread(error: io::Error) -> ExitError {
        let text = format!("cannot start a thread: {error}; raise the limit (ulimit -u)");
        ExitError::new(OS_ERROR, "no-process", text)
    }
}

/// Returns whether the system has refused a thread or a socket.
pub(crate) fn is_refusal_of_the_system(error: &Error) -> bool {
    use ConnectionFault::{NoThread, Store};

    let (Error::Misconfigured(reason) | Error::Unavailable(reason)) = error else {
        return false;
    };
    matches!(
        reason,
        Reason::System(_)
            | Reason::Failure {
                failure: Failure::Connection(NoThread | Store(StoreFault::NoThread)),
                ..
            }
    )
}

impl From<Error> for ExitError {
    fn from(error: Error) -> ExitError {
        let text = match (&error, login_source()) {
            (Error::Denied(_), Some(source)) => format!("{error}; the login comes from {source}"),
            _ => error.to_string(),
        };
        let (status, reason) = match &error {
            _ if is_refusal_of_the_system(&error) => (OS_ERROR, "no-process"),
            Error::Taken { .. } => (REFUSED, "refused"),
            Error::Denied(_) => (ACCESS_DENIED, "denied"),
            Error::Misconfigured(reason) if is_wrong_setting(reason) => (USAGE, "usage"),
            Error::Misconfigured(_)
            | Error::Unavailable(_)
            | Error::Protocol(_)
            | Error::OutcomeUnknown(_) => (UNAVAILABLE, "unavailable"),
            Error::Lost(_) => (LOST, "lost"),
            _ => (BUG, "bug"),
        };
        ExitError::new(status, reason, text)
    }
}

/// Returns whether an option or the URL has to change. Otherwise, something on the server has to.
fn is_wrong_setting(reason: &Reason) -> bool {
    use ConnectionFault::{Handshake, Store, TlsRefused};
    use ServerError::{NoSentinel, UnknownDatabase, UnknownPrimary};

    match reason {
        Reason::Failure { failure, .. } => {
            matches!(
                failure,
                Failure::Connection(
                    TlsRefused
                        | Handshake(UnknownDatabase | UnknownPrimary | NoSentinel)
                        | Store(StoreFault::WrongSettings)
                        | ConnectionFault::UnsuitableServer(
                            UnsuitableServer::NoCluster | UnsuitableServer::DifferentClusters
                        )
                )
            )
        }
        _ => true,
    }
}

impl fmt::Display for ExitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_status_for_a_signal_is_128_plus_its_number() {
        assert_eq!(ProcessExit::Signal(15).status(), 143);
        assert_eq!(ProcessExit::Signal(SIGKILL).status(), 137);
        assert_eq!(ProcessExit::KeyboardSignal(Signal::INT).status(), 130);
        assert_eq!(ProcessExit::Status(3).status(), 3);
    }
}
