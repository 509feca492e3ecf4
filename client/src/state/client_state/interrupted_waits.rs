//! Keeps the waiters that [outlast](outlasts) an error, and makes their requests again.
//!
//! The request in the lease table has ended, so it gives up its key and its place in the queue.
//! The caller and the observers see one request all along.

use std::sync::Arc;
use std::time::Duration;

use tenure_core::config::Wait;
use tenure_core::error::Failure;
use tenure_core::internal::EndedWait;
use tenure_core::leases::{EventKind, LeaseId, LeaseRequest};
use tenure_core::time::Tick;

use super::ClientState;
use crate::os::runtime::Runtime;
use crate::state::backend::Backend;
use crate::state::lock_state::{LockState, Outlasted};
use crate::state::observer_events::LockChange;
use crate::types::patience::{GRACE, PAUSE, outlasts};

/// A waiter between two requests.
pub(crate) struct InterruptedWait {
    pub(super) lock_state: Arc<LockState>,
    pub(super) request: EndedWait,
    /// What the caller is told if there is no further request.
    pub(super) end: EventKind,
    pub(super) due_at: Tick,
    pub(super) gives_up_at: Tick,
}

impl<M: Backend, R: Runtime> ClientState<M, R> {
    /// Handles a request that has failed or timed out. Returns the event for its caller, or `None`
    /// if the wait goes on.
    #[cold]
    #[inline(never)]
    pub(super) fn end_or_interrupt(
        &mut self,
        now: Tick,
        id: LeaseId,
        lock_state: &Arc<LockState>,
        kind: EventKind,
    ) -> Option<EventKind> {
        let Some(request) = EndedWait::of(self.backend.leases(), id) else {
            return Some(kind);
        };

        // Only a waiter that has found the lock taken, in this request or an earlier one, can
        // outlast an error (rule S10).
        let earlier = lock_state.take_outlasted();
        let taken_at = request.taken_at.max(earlier.as_ref().map(|it| it.taken_at));
        let may_go_on =
            self.check_is_open().is_ok() && !(self.is_draining && lock_state.ends_on_drain());
        let (error, taken_at) = match (kind, taken_at) {
            (EventKind::Failed(error), Some(at))
                if may_go_on && outlasts(error.failure, now, at, request.end) =>
            {
                (error, at)
            }
            // Some errors show only while the lock is free, and "taken" would hide them.
            (kind, _) => {
                return match earlier {
                    Some(earlier) if names_no_cause(&kind, now >= request.end) => {
                        Some(EventKind::Failed(earlier.error))
                    }
                    _ => Some(kind),
                };
            }
        };

        // The caller is not told of the error, but the observers are. Remember it, in case the wait
        // ends without a cause of its own.
        let outlasted = Outlasted {
            taken_at,
            error: error.clone(),
        };
        let change = LockChange::WaitInterrupted {
            error: error.clone().into(),
            is_repeat: earlier.as_ref() == Some(&outlasted),
        };
        self.report(lock_state, Some(change), Duration::ZERO);
        lock_state.set_outlasted(outlasted);

        // The driver makes the next request after a pause.
        self.interrupt(InterruptedWait {
            lock_state: Arc::clone(lock_state),
            request,
            end: EventKind::Failed(error),
            due_at: now + PAUSE,
            gives_up_at: request.end.min(taken_at + GRACE),
        });
        None
    }

    pub(super) fn interrupt(&mut self, wait: InterruptedWait) {
        self.wake_driver_by(wait.due_at);
        self.keep_wait(wait);
    }

    fn keep_wait(&mut self, wait: InterruptedWait) {
        let waits = &mut self.interrupted_waits;
        waits.insert(waits.partition_point(|it| it.due_at <= wait.due_at), wait);
    }

    /// Returns when to call [`resume_waits`](ClientState::resume_waits).
    pub(crate) fn next_resumption(&self) -> Tick {
        let first = self.interrupted_waits.front();
        first.map_or(Tick::MAX, |it| it.due_at)
    }

    /// Makes the requests that are due, in the order in which they have failed.
    #[cold]
    #[inline(never)]
    pub(crate) fn resume_waits(&mut self, now: Tick) {
        while self.next_resumption() <= now {
            let Some(mut wait) = self.interrupted_waits.pop_front() else {
                return;
            };
            let leases = self.backend.leases();
            if now >= wait.gives_up_at {
                self.fail_wait(now, wait);
            } else if wait
                .lock_state
                .id()
                .is_some_and(|id| leases.lease(id).is_some())
            {
                // The store still refuses the clean-up of the last request, which repeats it. New
                // requests would only pile up more clean-ups.
                wait.due_at = wait.gives_up_at.min(now + PAUSE / 4);
                self.keep_wait(wait);
            } else if self.request_again(now, &wait).is_none() {
                self.fail_wait(now, wait);
            }
        }
    }

    fn request_again(&mut self, now: Tick, wait: &InterruptedWait) -> Option<()> {
        let request = LeaseRequest {
            name: wait.lock_state.name(),
            timing: wait.request.timing,
            options: wait.request.options,
            wait: match wait.request.end {
                Tick::MAX => Wait::Forever,
                end => Wait::For(end.saturating_since(now)),
            },
            secret: self.new_secret().ok()?,
            requested_at_ms: self.runtime.unix_ms(),
        };
        let id = self.backend.acquire(now, &request).ok()?;
        self.register(id, &wait.lock_state);
        // The request may have ended at once, and the next one would reuse its slot.
        self.flush(now);
        Some(())
    }

    /// Ends waits because the client drains or closes.
    pub(super) fn close_waits(&mut self, now: Tick, ends: impl Fn(&LockState) -> bool) {
        for mut wait in std::mem::take(&mut self.interrupted_waits) {
            if ends(&wait.lock_state) {
                if let EventKind::Failed(error) = &mut wait.end {
                    error.failure = Failure::Closed;
                }
                self.fail_wait(now, wait);
            } else {
                self.keep_wait(wait);
            }
        }
    }

    fn fail_wait(&mut self, now: Tick, wait: InterruptedWait) {
        let kind = wait.end;
        let (began_at, _) = wait.lock_state.handle_event(&kind, now, &mut self.wakers);
        self.report(
            &wait.lock_state,
            LockChange::of(kind),
            now.saturating_since(began_at),
        );
        self.ended_locks.push(wait.lock_state);
        self.wake_watchers();
    }
}

/// Returns whether a request has only found the lock taken, or has run out of time.
fn names_no_cause(kind: &EventKind, is_time_up: bool) -> bool {
    match kind {
        EventKind::Failed(report) if report.failure.is_temporary() => is_time_up,
        EventKind::Failed(report) => report.failure == Failure::QueueFull,
        _ => true,
    }
}
