//! The handle through which callers use a client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use tenure_core::lease;
use tenure_core::leases::{EventKind, LeaseRequest};
use tenure_core::queries::Query;
use tenure_core::time::Tick;

use super::{ClientState, Shared, fill_random};
use crate::error::{Error, Lost};
use crate::lock_state::{LockState, PhaseBeforeRelease};
use crate::machine::Machine;
use crate::observer_events::ObserverEvent;
use crate::options::LockOptions;
use crate::runtime::Runtime;
use crate::store::{EndAction, PendingQuery, Store};
use crate::token::OwnerToken;
use crate::watchers::WaitReason;

/// Each request needs a secret: the random part of its tokens. One system call generates at most this many secrets.
const MAX_TOKEN_SECRETS_PER_BATCH: usize = 16;

/// The [`Store`] implementation that [`Locks`](crate::Locks) and its guards use. Dropping the handle closes the client and ends the driver.
pub(crate) struct Handle<M: Machine, R: Runtime> {
    pub(crate) shared: Arc<Shared<M, R>>,
    pub(crate) store_for_replicated_locks: Option<StoreForReplicatedLocks>,
}

/// The store for locks that replicas must confirm.
pub(crate) struct StoreForReplicatedLocks {
    pub(crate) store: Arc<dyn Store>,
    /// Whether any request has used this store.
    pub(crate) is_used: Arc<AtomicBool>,
}

impl<M: Machine, R: Runtime> Handle<M, R> {
    fn is_forked(&self) -> bool {
        self.shared.is_forked()
    }

    /// Adds the request to the lease table.
    fn request(&self, options: &LockOptions, lock_state: &Arc<LockState>) -> Result<(), Error> {
        let requested_at_ms = self.shared.runtime.unix_ms();
        self.shared.request(|state, now, _| {
            if state.is_closed || state.driver_ended {
                return Err(Error::Closed);
            }
            let request = LeaseRequest {
                name: lock_state.name(),
                timing: state.timing(&options.lease)?,
                options: options.options,
                wait: options.wait,
                secret: self.new_secret(state)?,
                requested_at_ms,
            };
            let id = state.machine.acquire(now, &request)?;
            state.add_lock(id, lock_state, now);
            Ok(())
        })
    }

    /// Returns the random bytes for a request's token. To save system calls, this method generates the bytes for several requests of a
    /// batch at once.
    fn new_secret(&self, state: &mut ClientState<M>) -> Result<[u8; 16], Error> {
        if let Some(secret) = state.spare_secrets.pop() {
            return Ok(secret);
        }
        let mut secrets = [[0; 16]; MAX_TOKEN_SECRETS_PER_BATCH];
        let count = state
            .batched_request_count
            .clamp(1, MAX_TOKEN_SECRETS_PER_BATCH);
        fill_random(&*self.shared.runtime, secrets[..count].as_flattened_mut())?;
        state.spare_secrets.extend(&secrets[1..count]);
        Ok(secrets[0])
    }
}

impl<M: Machine, R: Runtime> Drop for Handle<M, R> {
    fn drop(&mut self) {
        if self.is_forked() {
            return self.shared.leak();
        }
        // All guards and futures have been dropped, so no request or held lock still needs the client.
        let (was_closed, driver_ended) = self.shared.change_state(|state, now, _| {
            let was_closed = state.is_closed;
            state.close(now);
            (was_closed, state.driver_ended)
        });
        if driver_ended || self.shared.runtime.driver_is_detached() {
            self.shared.wait_for_releases();
            // Do not wait again after an explicit close, because that could exceed the time limit given to `close_within`.
            if !was_closed {
                self.shared.wait_for_release_jobs();
            }
        }
    }
}

impl<M: Machine, R: Runtime> Store for Handle<M, R> {
    fn error_if_forked(&self) -> Option<Error> {
        self.is_forked().then(|| Error::Forked {
            process: self.shared.owner_process.id(),
        })
    }

    fn store_for_replicated_locks(&self) -> Option<Arc<dyn Store>> {
        let StoreForReplicatedLocks { store, is_used } =
            self.store_for_replicated_locks.as_ref()?;
        is_used.store(true, Ordering::Release);
        Some(Arc::clone(store))
    }

    fn acquire(&self, options: &LockOptions, lock_state: &Arc<LockState>) {
        if let Some(error) = self.error_if_forked() {
            return lock_state.fail(error);
        }
        self.shared.report_request_start(options, lock_state);
        if let Err(error) = self.request(options, lock_state) {
            if self.shared.is_observed() {
                let event = ObserverEvent::Failed(Arc::clone(lock_state), error.clone());
                self.shared.lock().observer_events.push_back(event);
                self.shared.notify(&mut Vec::new());
            }
            lock_state.fail(error);
        }
    }

    fn try_read_own_reply(
        &self,
        is_waiting_for_reply: &dyn Fn() -> bool,
        cx: &mut Context<'_>,
    ) -> Result<bool, Error> {
        match self.error_if_forked() {
            Some(error) => Err(error),
            None => Ok(is_waiting_for_reply() && self.shared.try_read_own_reply(cx)),
        }
    }

    fn flush(&self) {
        if !self.is_forked() {
            self.shared.change_state(|_, _, _| ());
        }
    }

    fn end(&self, lock_state: &Arc<LockState>, end_action: EndAction) -> Result<(), Error> {
        if let Some(error) = self.error_if_forked() {
            return Err(error);
        }
        let Some(id) = lock_state.id() else {
            return Ok(());
        };
        let is_observed = self.shared.is_observed();
        // A caller of `release` waits for the reply, so it is safe to let the driver send the release command later. In all other cases,
        // such as a dropped guard, send the command now, because the process could exit before the driver runs.
        let allow_batching = end_action == EndAction::Release;
        self.shared
            .apply_change(allow_batching, |state, now, wakers| {
                // Check whether the lock has expired, because the driver may not have noticed the expiry yet.
                let unreported_loss = match is_observed {
                    true => lock_state.check(now).err().and_then(error_to_loss_event),
                    false => None,
                };
                let ended = lock_state.begin_release(wakers);
                // If the lock is already lost, `release` returns an error without waiting for the server. Continue as if the caller had
                // dropped the guard, so that the client removes the key in the background.
                let end_action = match end_action {
                    EndAction::Release if ended == PhaseBeforeRelease::Lost => EndAction::Drop,
                    end_action => end_action,
                };
                let was_dropped = matches!(end_action, EndAction::Drop | EndAction::Cancel);
                if was_dropped && is_observed {
                    let lock_state = Arc::clone(lock_state);
                    let duration_from = |began_at| now.saturating_since(began_at);
                    state
                        .observer_events
                        .extend(match (ended, unreported_loss) {
                            (PhaseBeforeRelease::Request(began_at), _) => Some(
                                ObserverEvent::Cancelled(lock_state, duration_from(began_at)),
                            ),
                            (PhaseBeforeRelease::Lock(began_at), Some(lost)) => Some(
                                ObserverEvent::Lease(lock_state, lost, duration_from(began_at)),
                            ),
                            (PhaseBeforeRelease::Lock(began_at), None) => {
                                Some(ObserverEvent::Dropped(lock_state, duration_from(began_at)))
                            }
                            (PhaseBeforeRelease::Lost | PhaseBeforeRelease::Nothing, _) => None,
                        });
                }
                state.machine.end(now, id, end_action);
                // Remove the `LockState` if the caller needs no more events. This is the case if the caller has dropped the guard or
                // future, or was already told that the lock is lost.
                if was_dropped || ended == PhaseBeforeRelease::Lost {
                    let slot = state.locks.get_mut(id.index());
                    slot.and_then(|slot| slot.take_if(|present| Arc::ptr_eq(present, lock_state)));
                }
                if state.driver_ended {
                    state.report_releases_as_unconfirmed(now, is_observed, wakers);
                }
            });
        if end_action == EndAction::Drop {
            self.shared.run_jobs_after_guard_drop();
        }
        Ok(())
    }

    fn token(&self, lock_state: &Arc<LockState>) -> Option<OwnerToken> {
        if self.is_forked() {
            return None;
        }
        let id = lock_state.id()?;
        let token = self.shared.lock().machine.leases().token(id)?;
        OwnerToken::from_bytes(token.as_bytes())
    }

    fn renew(&self, lock_state: &Arc<LockState>) {
        if self.is_forked() {
            return;
        }
        let Some(id) = lock_state.id() else { return };
        self.shared
            .request(|state, now, _| state.machine.renew_now(now, id));
    }

    fn start_query(&self, query: &Query<'_>, pending: &Arc<PendingQuery>) {
        let error = self.error_if_forked().or_else(|| {
            self.shared.change_state(|state, now, _| {
                if state.is_closed || state.driver_ended {
                    return Some(Error::Closed);
                }
                match state.machine.start_query(now, query) {
                    Ok(id) => {
                        pending.set_id(id);
                        state.queries.insert(id, Arc::clone(pending));
                        None
                    }
                    Err(error) => Some(error.into()),
                }
            })
        });
        if let Some(error) = error {
            let mut wakers = Vec::new();
            pending.set_result(Err(error), &mut wakers);
            wakers.into_iter().for_each(Waker::wake);
        }
    }

    fn cancel_query(&self, pending: &PendingQuery) {
        if self.is_forked() {
            return;
        }
        let Some(id) = pending.id() else { return };
        self.shared.change_state(|state, _, _| {
            if state.queries.remove(&id).is_some() {
                state.machine.cancel_query(id);
            }
        });
    }

    fn now(&self) -> Tick {
        match self.is_forked() {
            true => Tick::MAX,
            false => self.shared.runtime.now(),
        }
    }

    fn poll_ready(
        &self,
        watcher_id: &mut Option<u32>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Error>> {
        if let Some(error) = self.error_if_forked() {
            return Poll::Ready(Err(error));
        }
        let _dropped_after_unlock;
        let mut state = self.shared.lock();
        match &state.connect_result {
            _ if state.driver_ended || state.is_closed => Poll::Ready(Err(Error::Closed)),
            Some(result) => Poll::Ready(result.clone()),
            None => {
                _dropped_after_unlock = state.watchers.watch(watcher_id, WaitReason::End, cx);
                Poll::Pending
            }
        }
    }

    fn close(&self) {
        if self.is_forked() {
            return;
        }
        self.shared.change_state(|state, now, wakers| {
            state.close(now);
            // The client will not connect any more, so wake the futures that wait for the connection.
            state.watchers.take_wakers(WaitReason::End, wakers);
        });
        if let Some(store_for_replicated_locks) = &self.store_for_replicated_locks {
            store_for_replicated_locks.store.close();
        }
    }

    fn poll_closed(&self, watcher_id: &mut Option<u32>, cx: &mut Context<'_>) -> Poll<bool> {
        if self.is_forked() {
            return Poll::Ready(false);
        }
        let _dropped_after_unlock;
        let mut state = self.shared.lock();
        let has_ended = state.has_ended();
        if !(state.driver_ended || has_ended) {
            _dropped_after_unlock = state.watchers.watch(watcher_id, WaitReason::End, cx);
            return Poll::Pending;
        }
        Poll::Ready(has_ended)
    }

    fn poll_deadline(
        &self,
        deadline: Tick,
        watcher_id: &mut Option<u32>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        if self.is_forked() {
            return Poll::Ready(());
        }
        let mut state = self.shared.lock();
        if state.driver_ended || self.shared.runtime.now() >= deadline {
            return Poll::Ready(());
        }
        let replaced_waker = state
            .watchers
            .watch(watcher_id, WaitReason::Time(deadline), cx);
        let driver_waker = match deadline < state.timer_deadline {
            true => state.driver_waker.clone(),
            false => None,
        };
        drop(state);
        drop(replaced_waker);
        driver_waker.into_iter().for_each(Waker::wake);
        Poll::Pending
    }

    fn unwatch(&self, watcher_id: Option<u32>) {
        if watcher_id.is_none() || self.is_forked() {
            return;
        }
        let waker = self.shared.lock().watchers.remove(watcher_id);
        drop(waker);
    }
}

/// Converts an [`Error::Lost`] to the equivalent event of the lease table. Returns `None` for other errors.
fn error_to_loss_event(error: Error) -> Option<EventKind> {
    let Error::Lost(Lost { cause, by, stop_by }) = error else {
        return None;
    };
    let lost = lease::Loss { cause, stop_by };
    Some(EventKind::Lost { lost, by })
}
