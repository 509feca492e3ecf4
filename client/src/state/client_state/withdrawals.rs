//! Gives up the grants that [`withdrawal`](crate::state::withdrawal) finds overdue.

use std::mem::take;
use std::sync::Arc;

use tenure_core::leases::LeaseId;
use tenure_core::time::Tick;

use super::ClientState;
use crate::os::runtime::Runtime;
use crate::state::backend::Backend;
use crate::state::lock_state::LockState;
use crate::state::observer_events::LockChange;

impl<M: Backend, R: Runtime> ClientState<M, R> {
    /// Handles the renewal of a lock that no caller has received yet.
    #[cold]
    #[inline(never)]
    pub(super) fn check_caller(&mut self, now: Tick, id: LeaseId, lock_state: &LockState) {
        // A driver that runs beside its callers stops when they do. So if it runs, they are fine.
        if !self.is_stalled && !self.runtime.driver_is_detached() {
            return;
        }
        let Some(lease) = self.backend.leases().lease(id) else {
            return;
        };
        let first_limit = lease.timing().give_up_after();
        if lock_state.withdraw_if_overdue(now, first_limit, &mut self.wakers) {
            self.withdrawn_names.insert(lock_state.name().into());
        }
    }

    /// Ends the leases of withdrawn grants. The other requests for their names are withdrawn too,
    /// because each of them would take the lock in turn. A caller that still runs asks again.
    #[cold]
    #[inline(never)]
    pub(super) fn end_withdrawn_leases(&mut self, now: Tick) {
        let names = take(&mut self.withdrawn_names);
        let has_name = |lock: &Arc<LockState>| names.contains(lock.name());
        for index in 0..self.locks.len() {
            let Some(lock) = self.locks[index].clone().filter(has_name) else {
                continue;
            };
            let Some((id, was_granted, began_at)) = lock.finish_withdrawal(&mut self.wakers) else {
                continue;
            };
            self.locks[index] = None;
            self.backend.leases_mut().cancel(now, id);
            let change = if was_granted {
                LockChange::Dropped
            } else {
                LockChange::Cancelled
            };
            self.report(&lock, Some(change), now.saturating_since(began_at));
            self.ended_locks.push(lock);
        }
        // A drain may have waited for these requests.
        self.wake_watchers();
        self.flush(now);
    }
}
