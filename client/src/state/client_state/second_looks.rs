//! Repeats a single attempt that may only have overtaken the release of another process.
//!
//! An HTTP response does not wait for its release, so the client's next request can reach another
//! replica first. The caller and the observers see one request, with one result.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tenure_core::internal::EndedWait;
use tenure_core::leases::{EventKind, LeaseId};
use tenure_core::time::Tick;

use super::ClientState;
use super::interrupted_waits::InterruptedWait;
use crate::os::runtime::Runtime;
use crate::state::backend::Backend;
use crate::state::lock_state::LockState;
use crate::types::patience::PAUSE;

/// A longer pause would let both requests of a double click run.
const MAX_PAUSE: Duration = Duration::from_millis(50);

pub(super) fn allow(lock_state: &LockState) {
    lock_state.looks_left.store(2, Ordering::Relaxed);
}

impl<M: Backend, R: Runtime> ClientState<M, R> {
    /// Handles a refusal. Returns `false` if it is final.
    #[cold]
    #[inline(never)]
    pub(super) fn looks_again(
        &mut self,
        now: Tick,
        id: LeaseId,
        lock_state: &Arc<LockState>,
        refusal: &EventKind,
    ) -> bool {
        let Some(left) = lock_state.looks_left.load(Ordering::Relaxed).checked_sub(1) else {
            return false;
        };
        let request = EndedWait::of_refused_attempt(self.backend.leases(), id);
        let may_go_on = self.check_is_open().is_ok() && !self.is_draining;
        let Some(request) = request.filter(|_| may_go_on) else {
            return false;
        };
        lock_state.looks_left.store(left, Ordering::Relaxed);

        // The first look follows at once. The time of both attempts then shows how slow the store is.
        let pause = match left {
            0 => now.saturating_since(lock_state.start_time()).min(MAX_PAUSE),
            _ => Duration::ZERO,
        };
        self.interrupt(InterruptedWait {
            lock_state: Arc::clone(lock_state),
            request,
            end: refusal.clone(),
            due_at: now + pause,
            gives_up_at: now + PAUSE,
        });
        true
    }
}
