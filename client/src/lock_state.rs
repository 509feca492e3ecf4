//! The state of one request and its lock. The store updates this state, and the caller's futures wait for its changes.

use std::fmt;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use tenure_core::lease::Cause;
use tenure_core::leases::{EventKind, Holder, LeaseId};
use tenure_core::time::Tick;

use crate::error::{Error, Lost};
use crate::observer::{LockDetails, ObservedLock};
use crate::watchers::{self, WaitReason, Watchers};

/// The value that `LockState::id` has until the lease table assigns an id to the request.
const NO_ID: u64 = u64::MAX;
/// The value of `fence` for a lock without a fencing token.
const NO_FENCE: u64 = 0;
/// The value of `valid_until` while the lock is not held.
const NOT_HELD: u64 = 0;

/// The state of one request and, once it is granted, of its lock. Both the store and the caller have access to this state.
pub struct LockState {
    name: Box<[u8]>,
    id: AtomicU64,
    /// The time until which the lock is valid, in microseconds. Stored as time + 1, because zero means `NOT_HELD`.
    valid_until: AtomicU64,
    fence: AtomicU64,
    /// The number of finished renewals, including failed ones. Change this counter only while `inner` is locked.
    finished_renewal_count: AtomicU32,
    inner: Mutex<MutableLockState>,
}

/// The part of the state that is behind the mutex.
struct MutableLockState {
    phase: LockPhase,
    /// Wakes the caller that is waiting for the result of `acquire` or `release`.
    caller_waker: Option<Waker>,
    /// The time at which the request started. Once the lock is acquired, this changes to the time of the acquisition.
    began_at: Tick,
    /// Fields that most locks do not need. They are allocated on first use, to save memory.
    extras: Option<Box<LockExtras>>,
}

#[derive(Default)]
struct LockExtras {
    /// The futures that wait for a renewal or for the end of the lock.
    watchers: Watchers,
    renewal_error: Option<Error>,
    /// Information about this lock for observers. `None` if the client has no observers.
    details: Option<Arc<LockDetails>>,
}

impl MutableLockState {
    fn extras(&mut self) -> &mut LockExtras {
        self.extras.get_or_insert_default()
    }

    /// Takes the waker of each future that waits for `reason`, and adds it to `wakers`.
    fn take_wakers(&mut self, reason: WaitReason, wakers: &mut Vec<Waker>) {
        if let Some(extras) = &mut self.extras {
            extras.watchers.take_wakers(reason, wakers);
        }
    }
}

/// The phase of a request or lock. Large variants are boxed to reduce the memory that each lock needs.
#[derive(Clone, Debug)]
enum LockPhase {
    Pending,
    Refused(Box<Holder>),
    Failed(Box<Error>),
    Held,
    /// The release has been sent, but not confirmed.
    Releasing,
    Released {
        confirmed: bool,
    },
    Lost(Box<Lost>),
    Abandoned,
}

/// The effect of an event on a lock.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Transition {
    /// If the lock was acquired before this event, the time at which it was acquired. Otherwise, the time at which the request started.
    pub began_at: Tick,
    /// Whether the request or lock has ended. If `true`, the store can drop the [`LockState`].
    pub has_ended: bool,
}

/// The result of [`LockState::begin_release`]: the phase that the request or lock was in before the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PhaseBeforeRelease {
    /// The request was still waiting for the lock. Contains the start time of the request.
    Request(Tick),
    /// The lock was held. Contains the time at which it was granted.
    Lock(Tick),
    /// The lock was already lost.
    Lost,
    /// There was nothing to release, for example because the request had failed or the lock was already released.
    Nothing,
}

impl LockState {
    /// Creates the state of a request for `name`.
    pub fn new(name: Box<[u8]>) -> LockState {
        LockState {
            name,
            id: AtomicU64::new(NO_ID),
            valid_until: AtomicU64::new(NOT_HELD),
            fence: AtomicU64::new(NO_FENCE),
            finished_renewal_count: AtomicU32::new(0),
            inner: Mutex::new(MutableLockState {
                phase: LockPhase::Pending,
                caller_waker: None,
                began_at: Tick::ZERO,
                extras: None,
            }),
        }
    }

    /// Sets the information that observers receive about this lock.
    pub(crate) fn set_details(&self, details: LockDetails) {
        self.inner().extras().details = Some(Arc::new(details));
    }

    /// Calls `report` with an [`ObservedLock`] for this lock. Does nothing if there are no observers.
    pub(crate) fn with_observed_lock(&self, report: impl FnOnce(ObservedLock<'_>)) {
        let details = self
            .inner()
            .extras
            .as_ref()
            .and_then(|extras| extras.details.clone());
        if let Some(details) = details {
            report(ObservedLock::new(&self.name, &details));
        }
    }

    /// Returns the name of the lock.
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// Returns the ID of the lease in the store's lease table, or `None` if the store has not accepted the request yet.
    pub fn id(&self) -> Option<LeaseId> {
        match self.id.load(Ordering::Acquire) {
            NO_ID => None,
            bits => Some(LeaseId::from_bits(bits)),
        }
    }

    /// Records the ID that the `LeaseTable` has assigned to this request. Also records `now` as the start time of the request.
    pub fn set_id(&self, id: LeaseId, now: Tick) {
        self.inner().began_at = now;
        self.id.store(id.to_bits(), Ordering::Release);
    }

    /// Ends a request that the store has not accepted. The caller gets `error`.
    pub fn fail(&self, error: Error) {
        let waker = {
            let mut inner = self.inner();
            if !matches!(inner.phase, LockPhase::Pending) {
                return;
            }
            inner.phase = LockPhase::Failed(Box::new(error));
            inner.caller_waker.take()
        };
        waker.into_iter().for_each(Waker::wake);
    }

    /// Updates the state after an event. Adds the wakers of the affected futures to `wakers`. The store must unlock its mutexes before it
    /// calls the wakers.
    pub fn handle_event(&self, kind: &EventKind, now: Tick, wakers: &mut Vec<Waker>) -> Transition {
        let mut inner = self.inner();
        let began_at = inner.began_at;
        let transition = |has_ended| Transition {
            began_at,
            has_ended,
        };
        match kind {
            EventKind::Acquired { valid_until, fence } => {
                inner.phase = LockPhase::Held;
                inner.began_at = now;
                self.fence
                    .store(fence.unwrap_or(NO_FENCE), Ordering::Release);
                self.set_valid_until(*valid_until);
                wakers.extend(inner.caller_waker.take());
                return transition(false);
            }
            EventKind::HeldByOther(holder) => {
                inner.phase = LockPhase::Refused(Box::new(holder.clone()))
            }
            EventKind::TimedOut(holder) => {
                inner.phase = LockPhase::Failed(Box::new(Error::TimedOut {
                    holder: holder.clone(),
                }))
            }
            EventKind::Failed(fault) => {
                inner.phase = LockPhase::Failed(Box::new(fault.clone().into()))
            }
            EventKind::Renewed { valid_until } => {
                // The reply to a renewal can arrive after the release has begun. Ignore such a reply, or the lock would appear held again.
                if matches!(inner.phase, LockPhase::Held) {
                    self.set_valid_until(*valid_until);
                    self.finished_renewal_count.fetch_add(1, Ordering::Release);
                    if let Some(extras) = &mut inner.extras {
                        extras.renewal_error = None;
                    }
                    inner.take_wakers(WaitReason::Renewal, wakers);
                }
                return transition(false);
            }
            EventKind::RenewalFailed(fault) => {
                inner.extras().renewal_error = Some(fault.clone().into());
                self.finished_renewal_count.fetch_add(1, Ordering::Release);
                inner.take_wakers(WaitReason::Renewal, wakers);
                return transition(false);
            }
            // Make `is_held` return `false` at once. The phase stays `Held` until the `Lost` event arrives with the cause of the loss.
            EventKind::NoLongerHeld => {
                self.valid_until.store(NOT_HELD, Ordering::Release);
                return transition(false);
            }
            EventKind::Lost { lost, by } => {
                self.valid_until.store(NOT_HELD, Ordering::Release);
                // If the phase is `Held`, the caller still has the guard. The client must keep this `LockState` until the guard is dropped.
                let has_ended = !matches!(inner.phase, LockPhase::Held);
                inner.phase = LockPhase::Lost(Box::new(Lost::new(*lost, by.clone())));
                wakers.extend(inner.caller_waker.take());
                inner.take_wakers(WaitReason::End, wakers);
                return transition(has_ended);
            }
            EventKind::Released { confirmed } => {
                inner.phase = LockPhase::Released {
                    confirmed: *confirmed,
                };
            }
            EventKind::Abandoned => inner.phase = LockPhase::Abandoned,
        }
        wakers.extend(inner.caller_waker.take());
        transition(true)
    }

    /// Marks the lock as no longer held, and returns its previous phase. Call this when the user releases or drops the lock.
    pub(crate) fn begin_release(&self, wakers: &mut Vec<Waker>) -> PhaseBeforeRelease {
        let mut inner = self.inner();
        self.valid_until.store(NOT_HELD, Ordering::Release);
        match inner.phase {
            LockPhase::Pending => PhaseBeforeRelease::Request(inner.began_at),
            LockPhase::Held => {
                inner.phase = LockPhase::Releasing;
                // Wake any pending `renew_now` calls. They would otherwise wait forever, because a released lock is not renewed.
                inner.take_wakers(WaitReason::Renewal, wakers);
                PhaseBeforeRelease::Lock(inner.began_at)
            }
            LockPhase::Lost(_) => PhaseBeforeRelease::Lost,
            _ => PhaseBeforeRelease::Nothing,
        }
    }

    /// Returns whether the request has no result yet.
    pub(crate) fn is_pending(&self) -> bool {
        matches!(self.inner().phase, LockPhase::Pending)
    }

    /// Returns whether a release has been sent but not confirmed.
    pub(crate) fn is_releasing(&self) -> bool {
        matches!(self.inner().phase, LockPhase::Releasing)
    }

    /// Returns the time until which the lock is valid, or `None` if the lock is not held.
    pub fn valid_until(&self) -> Option<Tick> {
        match self.valid_until.load(Ordering::Acquire) {
            NOT_HELD => None,
            micros => Some(Tick::from_micros(micros - 1)),
        }
    }

    /// Returns the fencing token of the lock.
    pub(crate) fn fence(&self) -> Option<u64> {
        Some(self.fence.load(Ordering::Acquire)).filter(|fence| *fence != NO_FENCE)
    }

    /// Waits for the result of the request. Returns `None` if the lock was acquired, or the current holder if the request was refused.
    pub(crate) fn poll_acquired(
        &self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Holder>, Error>> {
        let _dropped_after_unlock;
        let mut inner = self.inner();
        Poll::Ready(match &inner.phase {
            LockPhase::Pending => {
                _dropped_after_unlock = watchers::replace_waker(&mut inner.caller_waker, cx);
                return Poll::Pending;
            }
            LockPhase::Refused(holder) => Ok(Some(Holder::clone(holder))),
            LockPhase::Failed(error) => Err(Error::clone(error)),
            // The lock was acquired. Report success even if the lock has been lost since then, because the guard reports the loss.
            _ => Ok(None),
        })
    }

    /// Waits for the result of the release. Returns whether the server has confirmed the release. Fails if the lock was already lost.
    pub(crate) fn poll_released(&self, cx: &mut Context<'_>) -> Poll<Result<bool, Lost>> {
        let _dropped_after_unlock;
        let mut inner = self.inner();
        Poll::Ready(match &inner.phase {
            LockPhase::Released { confirmed } => Ok(*confirmed),
            LockPhase::Lost(lost) => Err(Lost::clone(lost)),
            LockPhase::Releasing | LockPhase::Held | LockPhase::Pending => {
                _dropped_after_unlock = watchers::replace_waker(&mut inner.caller_waker, cx);
                return Poll::Pending;
            }
            LockPhase::Refused(_) | LockPhase::Failed(_) | LockPhase::Abandoned => Ok(false),
        })
    }

    /// Checks that the lock is held at `now`. If not, the error gives the reason.
    pub(crate) fn check(&self, now: Tick) -> Result<(), Error> {
        let inner = self.inner();
        match (&inner.phase, self.valid_until()) {
            (LockPhase::Lost(lost), _) => Err(Error::Lost(Lost::clone(lost))),
            (LockPhase::Held, Some(until)) if now < until => Ok(()),
            // The lock has expired, but the driver has not reported the expiry yet.
            (LockPhase::Held, Some(until)) => {
                let late_by = now.saturating_since(until);
                Err(Error::Lost(Lost {
                    cause: Cause::Expired { late_by },
                    by: None,
                    stop_by: until,
                }))
            }
            // The key was deleted or replaced on the server. The exact cause arrives later, in the `Lost` event. Until then, report
            // `Cause::Gone`.
            (LockPhase::Held, None) => Err(Error::Lost(Lost {
                cause: Cause::Gone,
                by: None,
                stop_by: now,
            })),
            _ => Err(Error::NotHeld),
        }
    }

    /// Waits until the lock is lost. `watcher_id` identifies the waiting future from one poll to the next.
    pub(crate) fn poll_lost(
        &self,
        watcher_id: &mut Option<u32>,
        cx: &mut Context<'_>,
    ) -> Poll<Lost> {
        let _dropped_after_unlock;
        let mut inner = self.inner();
        if let LockPhase::Lost(lost) = &inner.phase {
            return Poll::Ready(Lost::clone(lost));
        }
        _dropped_after_unlock = inner
            .extras()
            .watchers
            .watch(watcher_id, WaitReason::End, cx);
        Poll::Pending
    }

    /// Returns how many renewals have succeeded or failed.
    pub(crate) fn finished_renewal_count(&self) -> u32 {
        self.finished_renewal_count.load(Ordering::Acquire)
    }

    /// Waits for the next renewal to finish, and returns its result. Fails if the lock ends first. `renewal_count_at_start` is the value of
    /// `finished_renewal_count` at the start of the wait.
    pub(crate) fn poll_renewed(
        &self,
        renewal_count_at_start: u32,
        watcher_id: &mut Option<u32>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Error>> {
        let _dropped_after_unlock;
        let mut inner = self.inner();
        match &inner.phase {
            LockPhase::Lost(lost) => Poll::Ready(Err(Error::Lost(Lost::clone(lost)))),
            LockPhase::Held if self.finished_renewal_count() != renewal_count_at_start => {
                let extras = inner.extras.as_ref();
                let error = extras.and_then(|extras| extras.renewal_error.clone());
                Poll::Ready(error.map_or(Ok(()), Err))
            }
            LockPhase::Held => {
                _dropped_after_unlock =
                    inner
                        .extras()
                        .watchers
                        .watch(watcher_id, WaitReason::Renewal, cx);
                Poll::Pending
            }
            _ => Poll::Ready(Err(Error::NotHeld)),
        }
    }

    pub(crate) fn unwatch(&self, watcher_id: Option<u32>) {
        let mut inner = self.inner();
        let extras = inner.extras.as_mut();
        let waker = extras.and_then(|extras| extras.watchers.remove(watcher_id));
        drop(inner);
        drop(waker);
    }

    fn set_valid_until(&self, tick: Tick) {
        let micros = tick.as_micros().saturating_add(1);
        self.valid_until.store(micros, Ordering::Release);
    }

    fn inner(&self) -> MutexGuard<'_, MutableLockState> {
        // No code panics halfway through a change, so the state is valid even if the mutex is poisoned.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for LockState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockState")
            .field("name", &self.name.escape_ascii().to_string())
            .field("phase", &self.inner().phase)
            .finish_non_exhaustive()
    }
}
