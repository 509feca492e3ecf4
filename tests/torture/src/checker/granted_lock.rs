//! What the checker knows about a lock that a caller holds.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Wake;

use tenure_client::{Held, WaitLost};
use tenure_core::time::Tick;

/// A lock that was granted to a caller.
pub(super) struct GrantedLock {
    pub(super) request: u64,
    /// True time at which the caller got the lock.
    pub(super) granted_at: Tick,
    /// `None` when nothing is left to check.
    pub(super) held: Option<Held>,
    pub(super) lost: Option<WaitLost>,
    pub(super) wake_flag: Arc<RecordingWaker>,
    pub(super) loss_reported: bool,
    pub(super) guard_ended: bool,
    /// `is_held` has returned `false`.
    pub(super) seen_not_held: bool,
    /// True time at which the client first knew that the key was gone, but had not reported the
    /// loss.
    pub(super) key_gone_at: Option<Tick>,
    /// True time at which the command that starts the validity was sent.
    pub(super) confirmed: Option<Tick>,
}

/// A waker that sets a flag.
pub(super) struct RecordingWaker(pub(super) AtomicBool);

impl Wake for RecordingWaker {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl GrantedLock {
    pub(super) fn new(request: u64, granted_at: Tick, held: &Held) -> GrantedLock {
        GrantedLock {
            request,
            granted_at,
            lost: Some(held.lost()),
            held: Some(held.clone()),
            wake_flag: Arc::new(RecordingWaker(AtomicBool::new(true))),
            loss_reported: false,
            guard_ended: false,
            seen_not_held: false,
            key_gone_at: None,
            confirmed: None,
        }
    }

    /// Returns whether the holder still relies on the lock.
    pub(super) fn is_relied_on(&self) -> bool {
        !self.loss_reported && !self.guard_ended && !self.seen_not_held
    }

    /// Ends the checks of this lock. Returns its handles, which the caller must drop after it has
    /// unlocked the state.
    pub(super) fn stop_checking(&mut self) -> (Option<Held>, Option<WaitLost>) {
        self.guard_ended = true;
        (self.held.take(), self.lost.take())
    }

    /// Returns the true time at which the validity started, as of the last probe.
    pub(super) fn confirmed(&self) -> Option<Tick> {
        self.confirmed
    }
}
