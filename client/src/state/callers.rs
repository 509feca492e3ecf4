//! What callers do with the shared state: request and end locks, make queries, and read their own
//! replies.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use tenure_core::WriteError;
use tenure_core::commands::Risk;
use tenure_core::config::Wait;
use tenure_core::internal::replicas_of;
use tenure_core::queries::{Answer, Query, QueryId};
use tenure_core::redis::ConnectionEvent;
use tenure_core::replicas::Replicas;
use tenure_core::time::Tick;

use super::backend::Backend;
use super::blocking_reader::{SharedReader, SocketReadPermit};
use super::client_state::PendingQuery;
use super::handle::{ClientOps, Task};
use super::lock_state::{EndAction, LockState};
use super::observer_events::ObserverEvent;
use super::observer_events::{LockChange, report_request_start};
use super::watchers::{self, WatcherId};
use super::{Shared, without_blocking};
use crate::observers::observer::LockDetails;
use crate::observers::standard_error::is_logged;
use crate::os::runtime::{LockedTime, Runtime};
use crate::types::error::Error;
use crate::types::options::LockOptions;
use crate::types::token::OwnerToken;

impl<M: Backend, R: Runtime> ClientOps for Shared<M, R> {
    fn acquire(
        &self,
        options: &LockOptions,
        lock_state: &Arc<LockState>,
        cx: &mut Context<'_>,
    ) -> Result<bool, Error> {
        if !self.observers.is_empty() {
            let details = LockDetails {
                store: self.store_name,
                metric_name: options.metric_name,
                limits: Some((options.wait_or_default(), options.timing())),
                has_time_limit: false.into(),
                contexts: Vec::new(),
            };
            report_request_start(&self.observers, details, lock_state);
        }
        let requested_at_ms = self.runtime.unix_ms();
        let (result, driver_ended) = self.change(|state, now| {
            if let Err(error) = state.acquire(options, lock_state, requested_at_ms, now) {
                state.report(
                    lock_state,
                    Some(LockChange::Failed(error.clone())),
                    Duration::ZERO,
                );
                return Err(error);
            }
            state.send_or_batch(now);
            Ok(lock_state.is_pending() && state.try_read_own_reply(cx))
        });
        match options.wait_or_default() {
            Wait::For(limit) if limit < self.min_wait_for_own_calls => {
                without_blocking(|| self.run_calls(driver_ended));
            }
            _ => self.run_calls(driver_ended),
        }
        result
    }

    fn renew(&self, lock_state: &LockState, cx: &mut Context<'_>) -> bool {
        let Some(id) = lock_state.id() else {
            return false;
        };
        let previous_renewal = lock_state.last_renewal();
        self.change_and_run_calls(|state, now| {
            state.backend.leases_mut().renew_now(now, id);
            state.send_or_batch(now);
            lock_state.last_renewal() == previous_renewal && state.try_read_own_reply(cx)
        })
    }

    fn release(&self, lock_state: &Arc<LockState>, cx: &mut Context<'_>) -> bool {
        self.change_and_run_calls(|state, now| {
            state.end(lock_state, EndAction::Release, now);
            state.send_or_batch(now);
            lock_state.is_releasing() && state.try_read_own_reply(cx)
        })
    }

    fn try_read_own_reply(&self, cx: &mut Context<'_>) -> bool {
        self.with_state(|state| state.try_read_own_reply(cx))
    }

    fn end(&self, lock_state: &Arc<LockState>, end_action: EndAction) {
        // Do not leave the command to the driver, because the process could exit before the driver
        // runs.
        self.change_and_send(|state, now| state.end(lock_state, end_action, now));
        // For the same reason, try to complete the release of a dropped guard on this thread, even
        // if that means waiting for the store.
        if end_action == EndAction::Drop {
            self.complete_releases(std::slice::from_ref(lock_state));
        }
    }

    fn set_time_limit(&self, lock_state: &LockState, limit: Duration) {
        if let Some(details) = lock_state.details() {
            details.has_time_limit.store(true, Ordering::Relaxed);
        }
        if let Some(id) = lock_state.id() {
            let end = self.runtime.now() + limit;
            self.change_and_send(|state, now| {
                state.backend.leases_mut().set_time_limit(now, id, end)
            });
        }
    }

    fn clear_time_limit(&self, lock_state: &LockState) {
        let Some(id) = lock_state.id() else { return };
        if !lock_state.is_kept() {
            self.change_and_send(|state, now| state.backend.leases_mut().clear_time_limit(now, id));
        }
    }

    fn complete_releases(&self, locks: &[Arc<LockState>]) {
        let Some(call_runner) = &self.call_runner else {
            return;
        };
        // Once these leases have ended, all queued calls are those of other threads.
        let is_pending = || {
            let state = self.lock();
            let mut ids = locks.iter().rev().filter_map(|lock| lock.id());
            !state.driver_ended && ids.any(|id| state.backend.leases().lease(id).is_some())
        };
        if !self.may_block() {
            return;
        }

        // Some stores need a call for each release.
        for _ in locks {
            if !is_pending() {
                break;
            }
            self.run_calls_on_this_thread(true, is_pending);
        }
        // The last result can lead to another call.
        Arc::clone(call_runner).spawn_worker();
    }

    fn flush(&self) {
        self.change_and_send(|_, _| ());
    }

    fn token(&self, lock_state: &LockState) -> Option<OwnerToken> {
        let token = self.lock().backend.leases().token(lock_state.id()?)?;
        OwnerToken::from_bytes(token.as_bytes())
    }

    fn start_query(&self, query: &Query) -> Result<QueryId, Error> {
        self.change_and_send(|state, now| {
            state.check_is_open()?;
            let id = state.backend.start_query(now, query)?;
            state.queries.insert(id, PendingQuery::default());
            Ok(id)
        })
    }

    fn start_data_step(
        &self,
        key: &[u8],
        write: Option<(&LockState, &[u8])>,
    ) -> Result<QueryId, Error> {
        self.change_and_send(|state, now| {
            state.check_is_open()?;
            let redis = state.backend.redis_mut();
            let redis =
                redis.ok_or_else(|| Error::invalid_input("fenced writes need Redis or Valkey"))?;
            let id = match write {
                None => redis.fenced_read(now, key),
                Some((lock, value)) => {
                    match redis.fenced_write(now, lock.id().ok_or(Error::NotHeld)?, key, value) {
                        Err(WriteError::Released) => return Err(Error::NotHeld),
                        id => id.map_err(|error| Error::invalid_input(error.to_string()))?,
                    }
                }
            };
            state.queries.insert(id, PendingQuery::default());
            Ok(id)
        })
    }

    fn data_key(&self, name: &[u8], data: &[u8]) -> Result<Vec<u8>, Error> {
        Ok(self.lock().backend.leases().names().data_key(name, data)?)
    }

    fn poll_query(&self, id: QueryId, cx: &mut Context<'_>) -> Poll<Result<Answer, Error>> {
        let _dropped_after_unlock;
        let mut state = self.lock();
        if let Some(PendingQuery {
            result: None,
            waker,
        }) = state.queries.get_mut(&id)
        {
            _dropped_after_unlock = watchers::replace_waker(waker, cx);
            return Poll::Pending;
        }
        // A query is unknown only if the caller polls its future again after it was ready.
        let result = state.queries.remove(&id).and_then(|query| query.result);
        Poll::Ready(result.unwrap_or(Err(Error::NotHeld)))
    }

    fn cancel_query(&self, id: QueryId) {
        let _dropped_after_unlock = self.change_and_send(|state, _| {
            state.backend.cancel_query(id);
            state.queries.remove(&id)
        });
    }

    fn report_once(&self, name: &[u8], metric_name: Option<&'static str>, change: LockChange) {
        if !self.observers.is_empty() {
            let lock_state = Arc::new(LockState::new(name.into()));
            lock_state.set_details(LockDetails {
                store: self.store_name,
                metric_name,
                limits: None,
                has_time_limit: false.into(),
                contexts: Vec::new(),
            });
            self.with_state(|state| state.report(&lock_state, Some(change), Duration::ZERO));
        }
    }

    fn report_risk(&self, risk: Risk) {
        let event = ObserverEvent::Connection {
            event: ConnectionEvent::Risk(risk),
            is_repeat: false,
        };
        self.with_state(|state| state.observe(event));
    }

    fn is_logged(&self) -> bool {
        is_logged(&self.observers)
    }

    fn finish_in_driver(&self, task: Task) {
        let _dropped_after_unlock = self.with_state(|state| {
            if state.driver_ended {
                return Some(task);
            }
            state.new_tasks.push(task);
            state.wake_driver_if(true);
            None
        });
    }

    fn unix_ms(&self) -> u64 {
        self.runtime.unix_ms()
    }

    fn poll_running(&self, cx: &mut Context<'_>) -> Poll<u32> {
        let running = self.runtime.poll_running(cx);
        running.map(|()| self.runtime.simulated_pauses())
    }

    fn simulated_start_delay(&self) -> Option<Duration> {
        self.runtime.simulated_start_delay()
    }

    fn note_locked_time(&self, name: &[u8], time: LockedTime) {
        self.runtime.note_locked_time(name, time);
    }

    fn now(&self) -> Tick {
        self.runtime.now()
    }

    fn check_connection(&self) -> Result<(), Error> {
        let state = self.lock();
        state.check_is_open()?;
        match state.connect_errors.last() {
            _ if state.is_draining => Err(Error::Closed),
            Some(error) if !state.backend.is_connected() => Err(error.clone()),
            _ => Ok(()),
        }
    }

    fn replicas(&self, lock_state: &LockState) -> Option<Replicas> {
        replicas_of(self.lock().backend.leases(), lock_state.id()?)
    }

    fn drain(&self) {
        self.change_and_send(|state, now| state.drain(now));
    }

    fn is_draining(&self) -> bool {
        self.lock().is_draining
    }

    fn drain_result(&self) -> Option<bool> {
        self.lock().drain_result()
    }

    fn poll_ready(&self, id: &mut WatcherId, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let _dropped_after_unlock;
        let mut state = self.lock();
        state.check_is_open()?;
        if let Some(result) = &state.connect_result {
            return Poll::Ready(result.clone());
        }
        _dropped_after_unlock = state.watchers.watch(id, Tick::MAX, cx);
        Poll::Pending
    }

    fn poll_closed(&self, id: &mut WatcherId, cx: &mut Context<'_>) -> Poll<bool> {
        let _dropped_after_unlock;
        let mut state = self.lock();
        if state.driver_ended || state.has_ended() {
            return Poll::Ready(state.has_ended());
        }
        _dropped_after_unlock = state.watchers.watch(id, Tick::MAX, cx);
        Poll::Pending
    }

    fn poll_deadline(&self, deadline: Tick, id: &mut WatcherId, cx: &mut Context<'_>) -> Poll<()> {
        let mut _dropped_after_unlock = None;
        self.with_state(|state| {
            if state.driver_ended || self.runtime.now() >= deadline {
                return Poll::Ready(());
            }
            _dropped_after_unlock = state.watchers.watch(id, deadline, cx);
            state.wake_driver_if(deadline < state.timer_deadline);
            Poll::Pending
        })
    }

    fn unwatch(&self, id: WatcherId) {
        let _dropped_after_unlock = self.lock().watchers.remove(id);
    }

    fn close(&self) {
        self.change_and_send(|state, now| {
            state.close(now);
            // The client will not connect any more, so wake the futures that wait for the
            // connection.
            state.wake_watchers();
        });
    }

    fn handle_last_drop(&self) {
        // All guards and futures have been dropped, so no request or held lock still needs the
        // client.
        let (was_open, driver_ended) =
            self.change_and_send(|state, now| (state.close(now), state.driver_ended));
        if driver_ended || self.runtime.driver_is_detached() {
            self.wait_for_releases();
            // Do not wait again after an explicit close, because that could exceed the time limit
            // given to `close_within`.
            if was_open {
                self.wait_for_release_calls();
            }
        }
    }
}

impl<M: Backend, R: Runtime> SharedReader for Shared<M, R> {
    fn read_available_data(&self, permit: SocketReadPermit) -> bool {
        self.with_state(|state| {
            let (now, may_have_more) = state.receive();
            let may_keep_reading = state.may_keep_reading(permit);
            state.wake_driver_if(may_have_more);
            state.wake_driver_if_needed(now);
            may_keep_reading
        })
    }

    fn may_keep_reading(&self, permit: SocketReadPermit) -> bool {
        self.with_state(|state| {
            let may_keep_reading = state.may_keep_reading(permit);
            state.wake_driver_if(state.driver_must_read());
            may_keep_reading
        })
    }

    fn acquire_read_permit(&self) -> Option<SocketReadPermit> {
        // Use `try_lock`, because `lock` could block forever in a forked child. If another thread
        // holds the mutex, the client is busy, so return `None`. Only an idle client lets a caller
        // read from the socket.
        let mut state = self.try_lock()?;
        let in_flight_count = state.backend.in_flight_count();
        state.reader_selector.acquire_read_permit(in_flight_count)
    }

    fn return_read_permit(&self, permit: SocketReadPermit) {
        // A forked process must neither wait for the mutex nor deliver the events of its parent.
        if !self.owner_process.is_current() {
            return;
        }
        self.with_state(|state| {
            state.reader_selector.return_read_permit(permit);
            state.wake_driver_if(state.driver_must_read());
        });
    }

    fn pause_reading(&self) -> bool {
        let state = &mut *self.lock();
        let backend = &state.backend;
        let reader_selector = &mut state.reader_selector;
        // Do not pause the driver while commands are waiting for the socket to become writable.
        // Only the driver can send them.
        let in_flight_count = backend.in_flight_count();
        let in_flight_count = if backend.needs_driver() {
            None
        } else {
            in_flight_count
        };
        reader_selector.pause_reading(in_flight_count, backend.leases().has_waiters_in_backoff())
    }
}
