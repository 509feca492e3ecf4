//! How a wait for the locks ends, and how a run ends.

use std::ffi::OsString;

use tenure::blocking::BlockingLock;
use tenure::once::LastRun;
use tenure::{Error, Holder};

use crate::exit::{self, ExitError, ProcessExit};

/// How the wait for the locks ended.
pub(super) enum WaitResult {
    /// All locks were acquired: the main lock, and the locks requested with `--also`.
    Granted(BlockingLock, Vec<BlockingLock>),
    /// Another client holds the lock with this name.
    Refused(OsString, Refusal),
    /// `--once` or `--once-per` has found this earlier run.
    AlreadyRan(LastRun),
    /// `tenure schedule` does not run the command now.
    NotDue,
    /// `--wait` has ended before the store replied, and no error of the store is known.
    Unanswered,
    Failed(Error),
    /// This process was started by another `tenure run` that holds the same lock, so waiting would
    /// deadlock.
    HeldByParentProcess(OsString),
    /// `tenure` has received this signal.
    Interrupted(i32),
}

/// Why the lock was not acquired.
pub(super) enum Refusal {
    /// Another client holds the lock, and the user did not ask to wait.
    HeldByOther(Holder),
    /// The wait has ended, and another client still holds the lock.
    TimedOut(Holder),
    /// The queue already has the maximum number of waiting clients.
    QueueFull,
}

/// How a run ended. `reason` is reported in the `exit` event.
pub(super) struct RunResult {
    pub(super) process_exit: ProcessExit,
    pub(super) reason: &'static str,
    /// Whether `tenure lead` must wait for the lock again. True if the lock was lost while the
    /// command ran and no signal has asked `tenure` to exit.
    pub(super) should_lead_again: bool,
}

impl RunResult {
    pub(super) const SKIPPED: RunResult = RunResult {
        process_exit: ProcessExit::Status(exit::SUCCESS),
        reason: "skipped",
        should_lead_again: false,
    };

    pub(super) fn from_signal(signal: i32) -> RunResult {
        RunResult {
            process_exit: ProcessExit::Signal(signal),
            reason: "signal",
            should_lead_again: false,
        }
    }
}

impl From<ExitError> for RunResult {
    fn from(failure: ExitError) -> RunResult {
        RunResult {
            process_exit: ProcessExit::Status(failure.status),
            reason: failure.reason,
            should_lead_again: false,
        }
    }
}

pub(super) fn process_or_thread_error(error: &std::io::Error) -> ExitError {
    let text = format!("cannot start a process or thread: {error}");
    ExitError::new(exit::OS_ERROR, "no-process", text)
}
