//! Waits for the last work of a run, such as releases, while signals can still end the wait.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::mpsc::{Receiver, Sender};
use std::thread;
use std::time::Instant;

use tenure::{ReleaseError, Released};

use super::inbox::RunEvent;
use super::patience::Patience;
use super::signals;

/// The result of [`run_cleanup`].
#[derive(Default)]
pub(super) struct CleanupResult {
    /// The results of the releases that finished in time, by lock name.
    pub(super) released: BTreeMap<OsString, Result<Released, ReleaseError>>,
    /// The first termination signal that `tenure` received while it waited in `run_cleanup`.
    pub(super) signal: Option<i32>,
    /// Whether the closure passed to `run_cleanup` finished before the timeout.
    pub(super) is_finished: bool,
    /// Whether the client has closed in a way that shows that the store has confirmed all releases.
    pub(super) is_confirmed: bool,
}

impl CleanupResult {
    /// Returns the signal that interrupted `run_cleanup`, if any. Returns `None` if the closure
    /// passed to `run_cleanup` finished anyway.
    pub(super) fn interrupted_by(&self) -> Option<i32> {
        if self.is_finished { None } else { self.signal }
    }
}

/// Runs the cleanup, such as closing the client, on a separate thread, and waits for it.
pub(super) fn run_cleanup(
    sender: &Sender<RunEvent>,
    inbox: &Receiver<RunEvent>,
    mut patience: Patience,
    work: impl FnOnce() + Send + 'static,
) -> CleanupResult {
    let started_at = Instant::now();
    let sender = sender.clone();
    let thread = thread::Builder::new().name("tenure-end".to_owned());
    let spawned = thread.spawn(move || {
        work();
        let _ = sender.send(RunEvent::CleanupDone);
    });
    let mut result = CleanupResult::default();
    while spawned.is_ok() {
        match inbox.recv_timeout(patience.limit.saturating_sub(started_at.elapsed())) {
            Ok(RunEvent::Released(name, released)) => {
                result.released.insert(name, released);
            }
            Ok(RunEvent::Signal(signal)) if signals::is_job_control(signal) => {}
            Ok(RunEvent::Signal(signal)) => {
                result.signal = result.signal.or(Some(signal));
                patience = patience.interrupted_after(started_at.elapsed());
            }
            Ok(RunEvent::CleanupDone) => {
                result.is_finished = true;
                break;
            }
            // A signal made `tenure` stop waiting, but the store granted the lock anyway.
            Ok(RunEvent::RequestFinished(Ok(lock))) => lock.release_unused(),
            Ok(_) => {}
            Err(_) => break,
        }
    }
    result
}
