//! Gives up the grants that [`withdrawal`](crate::state::withdrawal) finds overdue.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use tenure_core::leases::LeaseId;
use tenure_core::time::Tick;

use super::ClientState;
use crate::os::runtime::Runtime;
use crate::state::backend::Backend;
use crate::state::lock_state::LockState;
use crate::state::observer_events::LockChange;
use crate::state::withdrawal::CONTESTED_LIMIT;

impl<M: Backend, R: Runtime> ClientState<M, R> {
    /// A driver that runs beside its callers stops when they do. So if it runs, they are fine.
    fn may_outlast_callers(&self) -> bool {
        self.is_stalled || self.runtime.driver_is_detached()
    }

    /// Remembers a grant that came after a wait, because others probably wait too. A lock that was
    /// free when it was requested stays with its caller for longer.
    #[inline(never)] // Inlining would slow down locks without waiters.
    pub(super) fn note_contested_grant(&mut self, now: Tick, id: LeaseId) {
        self.forget_received_grants();
        self.contested_grants.push_back((now + CONTESTED_LIMIT, id));
    }

    /// Returns when to call [`check_contested_grants`](Self::check_contested_grants).
    #[inline]
    pub(in crate::state) fn next_grant_check(&self) -> Tick {
        self.contested_grants.front().map_or(Tick::MAX, |it| it.0)
    }

    /// Withdraws the contested grants whose callers have not come in time.
    #[cold]
    pub(in crate::state) fn check_contested_grants(&mut self, now: Tick) {
        while let Some((_, id)) = self.contested_grants.pop_front_if(|it| it.0 <= now) {
            if let Some(lock) = self.unreceived(id).cloned()
                && self.may_outlast_callers()
                && lock.is_first_single_request()
                && lock.withdraw_if_overdue(now, Duration::ZERO, &mut self.wakers)
            {
                self.withdrawn_names.insert(lock.name().into());
            }
        }
        self.forget_received_grants();
        self.flush(now);
    }

    fn forget_received_grants(&mut self) {
        while (self.contested_grants.front()).is_some_and(|it| self.unreceived(it.1).is_none()) {
            self.contested_grants.pop_front();
        }
    }

    fn unreceived(&self, id: LeaseId) -> Option<&Arc<LockState>> {
        let lock = self.locks.get(id.index())?.as_ref();
        lock.filter(|it| it.id() == Some(id) && it.awaits_caller())
    }

    /// Handles the renewal of a lock that no caller has received yet.
    #[cold]
    #[inline(never)]
    pub(super) fn check_caller(&mut self, now: Tick, id: LeaseId, lock_state: &LockState) {
        if !self.may_outlast_callers() {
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
