//! The events that other threads send to the main thread.

use std::ffi::OsString;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};

use tenure::blocking::BlockingLock;
use tenure::{Error, Holder, Inspection, Lost, ReleaseError, Released};

/// Sends to the current channel of the main thread.
pub(super) type SharedSender = Arc<Mutex<Sender<RunEvent>>>;

/// An event that the main thread handles.
pub(super) enum RunEvent {
    /// This process has received a signal.
    Signal(i32),
    /// The result of the request for the lock.
    RequestFinished(Result<BlockingLock, Error>),
    /// The result of the attempts for several locks: the locks before the first one that was not
    /// acquired, and the holder of that lock.
    AttemptsFinished(UnusedLocks, Result<Option<Holder>, Error>),
    /// This process is waiting for a lock, and has asked the store why.
    Observed(Observation),
    /// The lock was refused, and the store has been asked who holds it.
    Inspected(Result<Option<Inspection>, Error>),
    /// Why the store cannot be reached, or why a renewal failed. `None` when the store works again.
    StoreProblem(Option<Error>),
    /// The lock with this name was lost.
    Lost(OsString, Lost),
    /// The name of a lock, and the result of releasing it.
    Released(OsString, Result<Released, ReleaseError>),
    /// The thread that `run_cleanup` started has finished.
    CleanupDone,
    /// A step of `OnceRun` can continue.
    Woken,
}

/// The result of one look at the store.
#[derive(Default)]
pub(super) struct Observation {
    pub(super) holder: Option<Inspection>,
    /// Whether the holder may be only a waiter's attempt that no replica will confirm.
    pub(super) may_be_attempt: bool,
    /// Why the store would not grant the lock even if it were free.
    pub(super) error: Option<Error>,
    /// Whether another waiter had the probe, so that this look has shown nothing about the store.
    pub(super) was_probe_taken: bool,
}

/// Locks that were acquired for a command that has not started yet. Dropping this value releases
/// them at once, even with `--at-least`.
#[derive(Default)]
pub(super) struct UnusedLocks(pub(super) Vec<BlockingLock>);

impl Drop for UnusedLocks {
    fn drop(&mut self) {
        self.0.drain(..).for_each(BlockingLock::release_unused);
    }
}
