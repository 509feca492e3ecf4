//! The handles through which a history reports its requests and locks to the checker.

use std::ops::Deref;

use tenure_client::{Error, Held, Lock, LockOptions, ReleaseError, Released, Wait};
use tenure_core::config::Sharing;
use tenure_sim::internal;

use super::granted_lock::GrantedLock;
use super::{Assumption, Checker, IMMEDIATE, MAX_TRY_TIME};

/// A request without an outcome yet. If this value is dropped, the request counts as cancelled.
pub struct CheckedRequest {
    pub(super) checker: Checker,
    pub(super) id: u64,
    pub(super) has_ended: bool,
}

/// A [`Lock`] that reports to the checker when it is released, dropped or abandoned.
pub struct Guard {
    lock: Option<Lock>,
    marker: HoldMarker,
}

/// Represents a lock for which the caller has only a [`Held`]. If this value is dropped, the lock
/// counts as released.
pub struct HoldMarker {
    checker: Checker,
    hold: usize,
}

impl CheckedRequest {
    /// Returns the options that the request must use.
    pub fn options(&self) -> LockOptions {
        let spec = self.checker.lock().ledger.requests[&self.id].spec;
        let mut options = LockOptions::new()
            .lease(spec.lease)
            .wait(spec.wait)
            .min_hold(spec.min_hold);
        if !spec.renew {
            options = options.no_renew();
        }
        if let Some(max) = spec.max_hold {
            options = options.max_hold(max);
        }
        if spec.fenced {
            options = options.fenced();
        }
        if let Some(waiter_lease) = spec.fair {
            options = options.waiter_lease(waiter_lease);
        }
        if spec.rotate_token && spec.renew {
            options = options.rotate_token();
        }
        if let Some(max) = spec.max_waiters {
            options = options.max_waiters(max);
        }
        if let Some((count, within)) = spec.replicas {
            options = options.replicas(count, within);
        }
        match spec.sharing {
            Sharing::Exclusive => options,
            Sharing::Limited(max) => options.limit(max),
            Sharing::Unlimited => options.shared(),
        }
    }

    /// Records that the future of the request is about to be polled for the first time. Set
    /// `polls_late` if the caller may not poll the future at once after a wake-up.
    pub fn started(&self, polls_late: bool) {
        let mut guard = self.checker.lock();
        let state = &mut *guard;
        let Some(request) = state.ledger.requests.get_mut(&self.id) else {
            return;
        };
        request.started_at = Some(state.clients[&request.client].now());
        request.polls_late = polls_late;
        if let Some(notifications) = &mut state.notifications {
            notifications.started(self.id, request, internal::true_time(&self.checker.world));
        }
        let client_and_name = (request.client, request.name.clone().into_bytes());
        state
            .event_counts
            .entry(client_and_name)
            .or_default()
            .started += 1;
    }

    /// Records that the lock was granted.
    pub fn acquired(self, lock: Lock) -> Guard {
        let marker = self.held(&lock.held());
        Guard {
            lock: Some(lock),
            marker,
        }
    }

    /// Records that the lock was granted. Use this if other code owns the guard, as in
    /// `Request::run`.
    pub fn held(mut self, held: &Held) -> HoldMarker {
        self.check_wait_time();
        self.has_ended = true;
        let checker = self.checker.clone();
        let hold = self.add_hold(held);
        HoldMarker { checker, hold }
    }

    /// Starts the checks of a granted lock. Returns its index in `holds`.
    pub(super) fn add_hold(&self, held: &Held) -> usize {
        let checker = &self.checker;
        checker.process_tap();
        let now = internal::true_time(&checker.world);
        checker.lock().ledger.granted(self.id, now);
        let fenced = checker.lock().ledger.check_fence(self.id, held.fence());
        if let Err(violation) = fenced {
            checker.report_violation(violation);
        }
        let hold = {
            let mut guard = checker.lock();
            let state = &mut *guard;
            state.grants += 1;
            let id = self.id;
            let now = internal::true_time(&checker.world);
            if let Some(notifications) = &mut state.notifications {
                notifications.ended(id, now);
            }
            state.holds.push(GrantedLock::new(id, now, held));
            state.holds.len() - 1
        };
        checker.probe();
        hold
    }

    /// Records that the observer may get no event for this request.
    pub(super) fn may_be_unreported(&self) {
        let mut state = self.checker.lock();
        let request = &state.ledger.requests[&self.id];
        let client_and_name = (request.client, request.name.clone().into_bytes());
        let event_counts = state.event_counts.entry(client_and_name).or_default();
        event_counts.maybe_unreported += 1;
    }

    /// Records that the request was refused because the lock is taken.
    pub fn refused(mut self) {
        self.check_wait_time();
        self.end();
    }

    /// Records that the request failed.
    pub fn failed(mut self, error: &Error) {
        self.check_wait_time();
        if matches!(error, Error::Closed | Error::Misconfigured(_)) {
            self.may_be_unreported();
        }
        let is_early = {
            let state = self.checker.lock();
            let request = &state.ledger.requests[&self.id];
            let waited = request.started_at.map(|started_at| {
                state.clients[&request.client]
                    .now()
                    .saturating_since(started_at)
            });
            match (error, request.spec.wait, waited) {
                (Error::Taken { .. }, Wait::For(wait), Some(waited)) => waited < wait,
                (Error::Taken { .. }, Wait::Forever, _) => true,
                _ => false,
            }
        };
        if is_early {
            self.checker
                .report_violation(format!("S9 request {} timed out too early", self.id));
        }
        let is_unexpected = match error {
            Error::Protocol(_) => true,
            Error::Denied(_) => !self.checker.lock().denied_is_allowed,
            // This error is expected if another program has written a key of another type. It is
            // also expected if a script fails midway, which can happen during a token replacement
            // on an old server.
            Error::Misconfigured(reason) => {
                self.checker.assumes(&[Assumption::A6])
                    && !reason.to_string().contains("running script")
            }
            _ => false,
        };
        if is_unexpected {
            self.checker
                .report_violation(format!("S10 request {} failed with {error}", self.id));
        }
        self.end();
    }

    fn end(&mut self) {
        self.has_ended = true;
        self.checker.process_tap();
        let stamp = internal::next_stamp(&self.checker.world);
        let now = internal::true_time(&self.checker.world);
        let mut state = self.checker.lock();
        if let Some(notifications) = &mut state.notifications {
            notifications.ended(self.id, now);
        }
        if !state.ledger.calls.may_still_write(self.id) {
            state.ledger.end(self.id, stamp, now);
        }
    }

    /// S9: a request ends within its wait time, unless the process was paused or the caller polled
    /// late.
    fn check_wait_time(&self) {
        let late = {
            let guard = self.checker.lock();
            let request = &guard.ledger.requests[&self.id];
            let client = &guard.clients[&request.client];
            let Some(started_at) = request.started_at else {
                return;
            };
            let limit = match request.spec.wait {
                Wait::Now => MAX_TRY_TIME,
                Wait::For(wait) => wait,
                Wait::Forever => return,
            };
            let waited = client.now().saturating_since(started_at);
            (!request.polls_late
                && waited > limit + IMMEDIATE
                && !internal::was_paused_within(client, waited * 2))
            .then_some((limit, waited))
        };
        if let Some((limit, waited)) = late {
            self.checker.report_violation(format!(
                "S9 request {} took {waited:?}, but its limit is {limit:?}",
                self.id
            ));
        }
    }
}

impl Drop for CheckedRequest {
    fn drop(&mut self) {
        if !self.has_ended {
            self.end();
        }
    }
}

impl Guard {
    /// Releases the lock and waits for the reply.
    ///
    /// # Errors
    /// The same as for [`Lock::release`].
    pub async fn release(mut self) -> Result<Released, ReleaseError> {
        self.marker.guard_ended(false);
        match self.lock.take() {
            Some(lock) => lock.release().await,
            None => Err(ReleaseError::Other(Error::Closed)),
        }
    }

    /// Stops renewing the lock and lets its key expire.
    pub fn abandon(mut self) {
        if let Some(lock) = self.lock.take() {
            self.marker.guard_ended(true);
            lock.abandon();
        }
    }
}

impl Deref for Guard {
    type Target = Lock;

    fn deref(&self) -> &Lock {
        self.lock
            .as_ref()
            .expect("a guard has its lock until it is consumed")
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.marker.guard_ended(false);
    }
}

impl HoldMarker {
    /// Records that the guard is about to end. From now on, the client may send only clean-ups for
    /// this lock. If the lock is abandoned, the client may send nothing for it.
    fn guard_ended(&self, abandoned: bool) {
        self.checker.process_tap();
        let stamp = internal::next_stamp(&self.checker.world);
        let mut state = self.checker.lock();
        let Some(hold) = state.holds.get_mut(self.hold) else {
            return;
        };
        if std::mem::replace(&mut hold.guard_ended, true) {
            return;
        }
        let id = hold.request;
        let now = internal::true_time(&self.checker.world);
        state.ledger.guard_ended(id, abandoned, stamp, now);
    }
}

impl Drop for HoldMarker {
    fn drop(&mut self) {
        self.guard_ended(false);
    }
}
