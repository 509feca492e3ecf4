//! The shared state of one client: its state machine and its locks. Callers and the driver use this state.
//!
//! Every change has the same steps: lock the state, change it, send the resulting commands, and unlock the state. The client calls wakers
//! and observers only after these steps.
//!
//! While earlier commands are in flight, calls such as `acquire` and `release` only queue their commands. The driver then sends the queued
//! commands in one batch.

pub(crate) mod driver;
pub(crate) mod handle;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::task::{Context, Waker};
use std::time::Duration;

use tenure_core::config::{LeaseConfig, Timing};
use tenure_core::error::{ConfigError, Failure};
use tenure_core::leases::{self, EventKind, LeaseId};
use tenure_core::queries::{QueryId, QueryResult};
use tenure_core::redis::ConnectionEvent;
use tenure_core::time::Tick;

use crate::blocking_reader::{
    ReusableBuffers, SharedReader, SocketReadPermit, SocketReaderSelector,
};
use crate::config::Config;
use crate::error::Error;
use crate::lock_state::{LockState, Transition};
use crate::machine::{JobRunner, Machine, MachineEvent, ReceiveResult};
use crate::observer::{LockDetails, ObservedLock, Observer};
use crate::observer_events::{ObserverEvent, request_started};
use crate::options::LockOptions;
use crate::process::OwnerProcess;
use crate::runtime::Runtime;
use crate::store::PendingQuery;
use crate::watchers::{WaitReason, Watchers};

/// Creates the shared state of a client. `create_machine` receives a seed for random delays and returns the state machine.
pub(crate) fn create_shared_state<M: Machine, R: Runtime>(
    runtime: Arc<R>,
    config: &Config,
    create_machine: impl FnOnce(u64) -> M,
) -> Result<Arc<Shared<M, R>>, Error> {
    let mut seed = [0; 8];
    fill_random(&*runtime, &mut seed)?;
    let machine = create_machine(u64::from_le_bytes(seed));
    Ok(Arc::new(Shared {
        owner_process: OwnerProcess::current(),
        job_runner: machine.job_runner(),
        observers: config.observers.clone().into(),
        store_name: config.store_name(),
        state: Mutex::new(ClientState {
            machine,
            locks: Vec::new(),
            queries: BTreeMap::new(),
            ended_locks: Vec::new(),
            driver_waker: None,
            batched_request_count: 0,
            spare_secrets: Vec::new(),
            is_driver_reading: true,
            reader_task_waker: None,
            last_request_at: None,
            reader_selector: SocketReaderSelector::default(),
            timer_deadline: Tick::MAX,
            requested_wake_time: Tick::MAX,
            connect_result: None,
            watchers: Watchers::default(),
            is_closed: false,
            driver_ended: false,
            observer_events: VecDeque::new(),
            is_notifying_observers: false,
            cached_timing: None,
        }),
        runtime,
    }))
}

fn fill_random<R: Runtime>(runtime: &R, bytes: &mut [u8]) -> Result<(), Error> {
    runtime.entropy(bytes).map_err(|error| {
        Error::invalid_input(format!("cannot get random bytes from the system: {error}"))
    })
}

/// The maximum number of jobs (blocking calls to the store) that a caller's thread executes in a row. Without a limit, a caller that
/// already has its result could stay busy with the jobs of other callers.
const MAX_JOBS_PER_CALLER: u32 = 8;
/// How long a caller's thread keeps executing queued calls to the store. After this time, the thread starts no further call.
const MAX_JOB_TIME_PER_CALLER: Duration = Duration::from_millis(100);

/// Normally, the driver reads all replies from the socket, but a task can also read its own reply. If the task has not done so within this
/// time, the driver resumes reading.
///
/// Keep this below 100 ms. The driver must run 100 ms after a lock is granted, to subscribe to changes of the lock's key.
const MAX_READ_TIME_PER_CALLER: Duration = Duration::from_millis(50);

/// The maximum number of requests that the driver sends in one write. Small batches let the server work on one batch while the client
/// prepares the next.
const MAX_REQUESTS_PER_WRITE: usize = 32;

/// The maximum number of events that a thread delivers to the observers before it returns to its own work. The driver delivers the
/// remaining events later. The limit also applies to the driver, so that a flood of events cannot keep it from renewing locks.
const MAX_EVENTS_IN_A_ROW: u64 = 256;

/// The parts of a client that callers and the driver share.
pub(crate) struct Shared<M, R> {
    owner_process: OwnerProcess,
    runtime: Arc<R>,
    observers: Box<[Arc<dyn Observer>]>,
    store_name: &'static str,
    /// Executes blocking calls if the store is a file or a database. `None` for Redis and for the in-memory store.
    job_runner: Option<Arc<dyn JobRunner>>,
    state: Mutex<ClientState<M>>,
}

/// The part of the shared state that is behind the mutex.
struct ClientState<M> {
    machine: M,
    /// The state of each lock. A lock has the same index here as in the `LeaseTable`.
    locks: Vec<Option<Arc<LockState>>>,
    /// The queries that have no reply yet.
    queries: BTreeMap<QueryId, Arc<PendingQuery>>,
    /// Locks that have ended. To avoid a deadlock, drop them only after the client's mutex is unlocked.
    ///
    /// Dropping a `LockState` drops its wakers, and dropping a waker can drop a whole task. If that task owns a `Lock`, `Lock::drop` runs
    /// and tries to lock the client's mutex.
    ended_locks: Vec<Arc<LockState>>,
    /// The waker of the driver's task.
    driver_waker: Option<Waker>,
    /// How many requests wait for the driver to send them.
    batched_request_count: usize,
    /// Random bytes for tokens, generated in advance for the current batch of requests. `flush` discards the unused bytes. Otherwise two
    /// clones of a virtual machine could use the same bytes and create the same tokens.
    spare_secrets: Vec<[u8; 16]>,
    /// Whether new data from the server wakes the driver. When another task polls the socket, its waker replaces the driver's waker. This
    /// field is then `false` until the driver runs again.
    is_driver_reading: bool,
    /// The waker of the task that is reading its own reply from the connection, if there is one.
    reader_task_waker: Option<Waker>,
    /// The time at which a caller last sent a request. Whenever the driver runs, it resets this field to `None`.
    last_request_at: Option<Tick>,
    reader_selector: SocketReaderSelector,
    /// The time to which the driver's timer is set.
    timer_deadline: Tick,
    /// The earliest wake-up time that any caller has requested for the driver.
    ///
    /// The driver sets its timer to this time even if the caller has already released its lock. The next callers usually have later
    /// deadlines, so the timer already fires early enough for them. They do not have to wake the driver.
    requested_wake_time: Tick,
    /// `Ok` once the client has connected. Until then, the error of the last attempt to connect. `None` until the first attempt has ended.
    connect_result: Option<Result<(), Error>>,
    /// The futures that are waiting in `poll_ready`, `poll_deadline` or `poll_closed`.
    watchers: Watchers,
    is_closed: bool,
    /// Whether the driver has ended.
    driver_ended: bool,
    /// Events for the observers, oldest first.
    observer_events: VecDeque<ObserverEvent>,
    /// Whether a thread is calling the observers.
    is_notifying_observers: bool,
    /// Caches the most recently validated lease settings, because most requests have the same settings as the previous request.
    cached_timing: Option<(LeaseConfig, Timing)>,
}

impl<M: Machine, R: Runtime> Shared<M, R> {
    /// Returns whether this is a forked child process. A child must not use the client: the socket belongs to the parent, and a mutex that
    /// was locked during the fork stays locked forever.
    fn is_forked(&self) -> bool {
        !self.owner_process.is_current()
    }

    /// Leaks the state, so that a forked child never drops the socket. Parent and child share one poller, such as `epoll`. Dropping the
    /// socket in the child would remove it from that poller, and the parent would receive no more data.
    fn leak(self: &Arc<Self>) {
        std::mem::forget(Arc::clone(self));
    }

    /// Runs `change` on the locked state. Sends the resulting commands immediately, if the socket accepts them. `change` can add wakers to
    /// the vector that it receives. This method unlocks the state before it calls those wakers.
    fn change_state<T>(
        &self,
        change: impl FnOnce(&mut ClientState<M>, Tick, &mut Vec<Waker>) -> T,
    ) -> T {
        self.apply_change(false, change)
    }

    /// Runs `change` on the locked state, like `change_state`. If other commands are in flight, this method may only queue the new
    /// commands. The driver sends queued commands later, in one batch. Use this method only if the caller awaits the reply.
    fn request<T>(
        &self,
        change: impl FnOnce(&mut ClientState<M>, Tick, &mut Vec<Waker>) -> T,
    ) -> T {
        self.apply_change(true, change)
    }

    fn apply_change<T>(
        &self,
        allow_batching: bool,
        change: impl FnOnce(&mut ClientState<M>, Tick, &mut Vec<Waker>) -> T,
    ) -> T {
        let mut wakers = Vec::new();
        let mut state = self.lock();
        // Read the clock before `change` creates a command. The client measures the lease from this time. With a later start time, the
        // client could still rely on a lock that has already expired on the server.
        let now = self.runtime.now_for_sending();
        let result = change(&mut state, now, &mut wakers);
        // Flush at once if the lease table has an undelivered event, for example because a request failed immediately. `flush` must
        // deliver the event before a new request reuses the failed request's slot in the table.
        let should_batch = allow_batching
            && state.batched_request_count + 1 < MAX_REQUESTS_PER_WRITE
            && state.can_batch_requests()
            && !state.machine.leases().has_events();
        if should_batch {
            state.batched_request_count += 1;
            if state.batched_request_count == 1 {
                wakers.extend(state.driver_waker.clone());
            }
        } else {
            state.batched_request_count = 0;
            self.flush(&mut state, now, &mut wakers);
            state.last_request_at = allow_batching.then_some(now);
            if state.needs_driver(now) {
                wakers.extend(state.driver_waker.clone());
            }
        }
        let driver_ended = state.driver_ended;
        self.unlock(state, &mut wakers);
        self.run_jobs(driver_ended);
        result
    }

    /// Executes the queued jobs (blocking calls to the store), or starts a worker thread for them. If the current thread is allowed to
    /// block, it executes a few jobs itself, including jobs that other callers have queued.
    ///
    /// If the driver has ended, the current thread executes all queued calls to the store. A worker thread would not help, because there is
    /// no driver left to process the worker's results.
    #[inline(always)] // Most stores have no jobs.
    fn run_jobs(&self, driver_ended: bool) {
        let Some(job_runner) = &self.job_runner else {
            return;
        };
        if driver_ended || self.runtime.may_block() {
            self.run_jobs_on_this_thread(job_runner, driver_ended, driver_ended);
        }
        Arc::clone(job_runner).spawn_worker();
    }

    /// Called after a guard is dropped. Tries to complete the release on this thread, because the process could exit right after the drop.
    ///
    /// Executes up to [`MAX_JOBS_PER_CALLER`] queued calls to the store. If another thread is in the middle of a call, waits for that call
    /// to finish. Does nothing if the current thread is not allowed to block.
    fn run_jobs_after_guard_drop(&self) {
        if let (Some(job_runner), true) = (&self.job_runner, self.runtime.may_block()) {
            self.run_jobs_on_this_thread(job_runner, true, false);
        }
    }

    /// Uses this thread to execute the queued calls to the store. If `all` is `false`, stops after [`MAX_JOBS_PER_CALLER`] calls or after
    /// [`MAX_JOB_TIME_PER_CALLER`]. If another thread is using the store, `wait` decides whether this method blocks or returns.
    fn run_jobs_on_this_thread(&self, job_runner: &Arc<dyn JobRunner>, wait: bool, all: bool) {
        let until = self.runtime.now() + MAX_JOB_TIME_PER_CALLER;
        let mut executed = 0;
        while (all || executed < MAX_JOBS_PER_CALLER && self.runtime.now() < until)
            && job_runner.run_one_job(wait)
        {
            self.receive();
            executed += 1;
        }
    }

    /// Lets a task read the reply to its own request, which avoids waking the driver. This is allowed only if no other request uses the
    /// connection. The driver resumes reading after [`MAX_READ_TIME_PER_CALLER`], in case the task has stopped polling its future.
    ///
    /// Returns `true` if the task is now waiting on the socket, and will be woken when data arrives.
    fn try_read_own_reply(&self, cx: &mut Context<'_>) -> bool {
        let mut wakers = Vec::new();
        let mut state = self.lock();
        let is_other_task = |waker: &Waker| !waker.will_wake(cx.waker());
        // Leave the reading to the driver if another task or a query expects a reply. If this task were slow, it would delay that reply.
        let would_delay_others = state.reader_task_waker.as_ref().is_some_and(is_other_task)
            || !state.queries.is_empty();
        let last_request_at = state
            .last_request_at
            .filter(|_| !state.driver_ended && !would_delay_others);
        let received = last_request_at.and_then(|_| state.machine.poll_reply(cx));
        let (Some(last_request_at), Some(ReceiveResult { received_at, .. })) =
            (last_request_at, received)
        else {
            if !state.is_driver_reading {
                wakers.extend(state.driver_waker.clone());
            }
            drop(state);
            self.notify(&mut wakers);
            return false;
        };
        state.is_driver_reading = false;
        // At `driver_reads_at`, the driver resumes reading from the socket, even if the calling task is still waiting for its reply.
        let driver_reads_at = last_request_at + MAX_READ_TIME_PER_CALLER;
        if driver_reads_at < state.timer_deadline {
            state.requested_wake_time = state.requested_wake_time.min(driver_reads_at);
            wakers.extend(state.driver_waker.clone());
        }
        if let Some(now) = received_at {
            (state.last_request_at, state.reader_task_waker) = (None, None);
            self.flush(&mut state, now, &mut wakers);
            if state.machine.in_flight_count() != Some(0) || state.needs_driver(now) {
                wakers.extend(state.driver_waker.clone());
            }
        } else {
            state.reader_task_waker = Some(cx.waker().clone());
        }
        self.unlock(state, &mut wakers);
        received_at.is_none()
    }

    /// Processes received data. Returns `true` if there could be more data to read.
    fn receive(&self) -> bool {
        let mut wakers = Vec::new();
        let mut state = self.lock();
        let ReceiveResult {
            received_at,
            may_have_more,
        } = state.machine.receive();
        let now = received_at.unwrap_or_else(|| self.runtime.now());
        self.flush(&mut state, now, &mut wakers);
        if state.needs_driver(now) {
            wakers.extend(state.driver_waker.clone());
        }
        self.unlock(state, &mut wakers);
        may_have_more
    }

    /// Sends as many commands as the socket accepts.
    ///
    /// If a renewal needs a new token, this method generates the token's random bytes just before sending. Bytes generated earlier could be
    /// copied with a snapshot of the virtual machine, and both copies would then create the same token.
    fn flush(&self, state: &mut ClientState<M>, now: Tick, wakers: &mut Vec<Waker>) {
        state.spare_secrets.clear();
        if state.machine.needs_random_bytes() {
            let mut random_bytes = [0; 16];
            let result = self.runtime.entropy(&mut random_bytes);
            let random_bytes = result.is_ok().then_some(random_bytes);
            state.machine.provide_random_bytes(random_bytes);
        }
        state.flush(now, self.is_observed(), wakers);
    }

    fn is_observed(&self) -> bool {
        !self.observers.is_empty()
    }

    /// Reports to the observers that a request starts.
    fn report_request_start(&self, options: &LockOptions, lock_state: &LockState) {
        if !self.is_observed() {
            return;
        }
        let mut details = LockDetails {
            store: self.store_name,
            metric_name: options.metric_name,
            contexts: Vec::new(),
        };
        for observer in &self.observers {
            let lock = ObservedLock::new(lock_state.name(), &details);
            let context = request_started(&**observer, &lock);
            details.contexts.extend(context);
        }
        lock_state.set_details(details);
    }

    /// Unlocks the state, then drops the locks that have ended, and calls wakers and observers.
    #[inline(always)] // Most calls only unlock the state.
    fn unlock(&self, state: MutexGuard<'_, ClientState<M>>, wakers: &mut Vec<Waker>) {
        match state.ended_locks.is_empty() {
            true => drop(state),
            false => self.unlock_mutex_and_drop_ended_locks(state),
        }
        if self.is_observed() || !wakers.is_empty() {
            self.notify(wakers);
        }
    }

    fn unlock_mutex_and_drop_ended_locks(&self, mut state: MutexGuard<'_, ClientState<M>>) {
        // Usually only one lock has ended. Remove it with `pop`, so that the vector keeps its allocation.
        let ended_lock = state.ended_locks.pop();
        let has_more_ended_locks = !state.ended_locks.is_empty();
        drop(state);
        drop(ended_lock);
        if has_more_ended_locks {
            let ended_locks = std::mem::take(&mut self.lock().ended_locks);
            drop(ended_locks);
        }
    }

    /// Calls the wakers and the observers. The caller must not hold the client's mutex.
    fn notify(&self, wakers: &mut Vec<Waker>) {
        wakers.drain(..).for_each(Waker::wake);
        if self.is_observed() {
            self.notify_observers();
        }
    }

    fn notify_observers(&self) {
        // Only one thread calls the observers at a time, so that the events of a lock stay in order.
        if std::mem::replace(&mut self.lock().is_notifying_observers, true) {
            return;
        }
        for delivered in 0_u64.. {
            let mut state = self.lock();
            let must_yield = delivered >= MAX_EVENTS_IN_A_ROW && !state.driver_ended;
            let next_event = match must_yield {
                true => None,
                false => state.observer_events.pop_front(),
            };
            let Some(event) = next_event else {
                state.is_notifying_observers = false;
                let driver_waker = state.driver_waker.as_ref().filter(|_| must_yield).cloned();
                drop(state);
                return driver_waker.into_iter().for_each(Waker::wake);
            };
            drop(state);
            event.notify(&self.observers);
        }
    }

    fn lock(&self) -> MutexGuard<'_, ClientState<M>> {
        // The mutex is poisoned if a state machine has panicked, which should never happen. Ignore the poisoning, because otherwise every
        // destructor that locks the state would panic too.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<M: Machine> ClientState<M> {
    fn has_ended(&self) -> bool {
        self.is_closed && self.machine.leases().is_empty()
    }

    fn timing(&mut self, config: &LeaseConfig) -> Result<Timing, ConfigError> {
        match &self.cached_timing {
            Some((cached_config, timing)) if cached_config == config => Ok(*timing),
            _ => {
                let timing = config.build()?;
                self.cached_timing = Some((*config, timing));
                Ok(timing)
            }
        }
    }

    /// Returns whether commands are in flight and the driver is running. New requests are batched only if both are true.
    fn can_batch_requests(&self) -> bool {
        !self.driver_ended
            && self.driver_waker.is_some()
            && self
                .machine
                .in_flight_count()
                .is_some_and(|count| count > 0)
    }

    /// Returns whether the driver has to run because of a change that a caller made.
    fn needs_driver(&mut self, now: Tick) -> bool {
        let deadline = self.machine.deadline(now).unwrap_or(Tick::MAX);
        if deadline < self.timer_deadline {
            self.requested_wake_time = self.requested_wake_time.min(deadline);
            return true;
        }
        self.reader_task_waker.is_some()
            || !(self.is_driver_reading || self.queries.is_empty())
            || self.machine.needs_driver()
            || self.has_ended()
            || self.driver_must_read()
    }

    /// Returns whether the driver must resume reading, because no caller is reading from the connection.
    fn driver_must_read(&self) -> bool {
        let has_waiters_in_backoff = self.machine.leases().has_waiters_in_backoff();
        let in_flight_count = || self.machine.in_flight_count();
        self.reader_selector
            .needs_driver(in_flight_count, has_waiters_in_backoff)
    }

    fn flush(&mut self, now: Tick, is_observed: bool, wakers: &mut Vec<Waker>) {
        while let Some(machine_event) = self.machine.poll_machine_event(now) {
            match machine_event {
                MachineEvent::Lease(event) => {
                    self.handle_lease_event(event, now, is_observed, wakers)
                }
                MachineEvent::Query(QueryResult { id, result }) => {
                    if let Some(query) = self.queries.remove(&id) {
                        query.set_result(result.map_err(Error::from), wakers);
                    }
                }
                MachineEvent::Connection(event) => {
                    self.handle_connection_event(event, is_observed, wakers)
                }
                MachineEvent::ClockStepped(step) if is_observed => self
                    .observer_events
                    .push_back(ObserverEvent::ClockStepped(step)),
                MachineEvent::ClockStepped(_) => {}
            }
        }
        self.reader_selector
            .handle_command_sent(|| self.machine.in_flight_count());
        if self.has_ended() {
            self.watchers.take_wakers(WaitReason::End, wakers);
        }
    }

    fn handle_lease_event(
        &mut self,
        event: leases::LockEvent,
        now: Tick,
        is_observed: bool,
        wakers: &mut Vec<Waker>,
    ) {
        let Some(slot) = self.locks.get_mut(event.id.index()) else {
            return;
        };
        let Some(lock_state) = slot
            .as_ref()
            .filter(|lock_state| lock_state.id() == Some(event.id))
        else {
            return;
        };
        let renewal_times = match event.kind {
            EventKind::Renewed { .. } if is_observed => {
                let lease = self.machine.leases().lease(event.id);
                lock_state.valid_until().zip(lease).map(|(until, lease)| {
                    let interval = lease.timing().renew_every().unwrap_or_default();
                    (until, lease.timing().validity(), interval)
                })
            }
            _ => None,
        };
        let Transition {
            began_at,
            has_ended,
        } = lock_state.handle_event(&event.kind, now, wakers);
        if let Some((until, validity, interval)) = renewal_times {
            // How much of the previous validity period has passed. That period began with the grant or with the previous renewal.
            let elapsed = validity.saturating_sub(until.saturating_since(now));
            let late_by = now.saturating_since(until);
            self.observer_events.push_back(ObserverEvent::Renewed {
                lock_state: Arc::clone(lock_state),
                delay: match interval.is_zero() {
                    // This lock is not renewed automatically, so no renewal can be late.
                    true => Duration::ZERO,
                    false => (elapsed + late_by).saturating_sub(interval),
                },
                interval,
            });
        } else if is_observed {
            self.observer_events.push_back(ObserverEvent::Lease(
                Arc::clone(lock_state),
                event.kind,
                now.saturating_since(began_at),
            ));
        }
        if has_ended {
            self.ended_locks.extend(slot.take());
        }
    }

    fn handle_connection_event(
        &mut self,
        event: ConnectionEvent,
        is_observed: bool,
        wakers: &mut Vec<Waker>,
    ) {
        match (&event, &self.connect_result) {
            (ConnectionEvent::Up(_), _) => self.connect_result = Some(Ok(())),
            (ConnectionEvent::ConnectFailed { fault, text }, None | Some(Err(_))) => {
                self.connect_result = Some(Err(Error::from_failure(
                    Failure::Connection(*fault),
                    text.clone(),
                )));
            }
            _ => {}
        }
        if self.connect_result.is_some() {
            self.watchers.take_wakers(WaitReason::End, wakers);
        }
        if is_observed {
            self.observer_events
                .push_back(ObserverEvent::Connection(event));
        }
    }

    fn add_lock(&mut self, id: LeaseId, lock_state: &Arc<LockState>, now: Tick) {
        let index = id.index();
        if self.locks.len() <= index {
            let missing_slots = index + 1 - self.locks.len();
            if self.locks.capacity() <= index {
                // Grow in small steps. With thousands of locks, doubling the capacity would waste memory.
                self.locks.reserve_exact(missing_slots + index / 8 + 8);
            }
            self.locks.resize_with(index + 1, || None);
        }
        lock_state.set_id(id, now);
        self.locks[index] = Some(Arc::clone(lock_state));
    }

    fn close(&mut self, now: Tick) {
        if !std::mem::replace(&mut self.is_closed, true) {
            self.machine.close(now);
        }
    }

    /// Reports all pending releases as unconfirmed. Call this when the driver has ended and can no longer read the server's replies.
    fn report_releases_as_unconfirmed(
        &mut self,
        now: Tick,
        is_observed: bool,
        wakers: &mut Vec<Waker>,
    ) {
        self.driver_ended = true;
        for slot in &mut self.locks {
            if let Some(lock_state) = slot.take_if(|lock_state| lock_state.is_releasing()) {
                let kind = EventKind::Released { confirmed: false };
                let Transition { began_at, .. } = lock_state.handle_event(&kind, now, wakers);
                if is_observed {
                    self.observer_events.push_back(ObserverEvent::Lease(
                        Arc::clone(&lock_state),
                        kind,
                        now.saturating_since(began_at),
                    ));
                }
                self.ended_locks.push(lock_state);
            }
        }
        self.watchers.take_wakers(WaitReason::End, wakers);
    }
}

impl<M: Machine, R: Runtime> SharedReader for Shared<M, R> {
    fn read_available_data(
        &self,
        permit: SocketReadPermit,
        reusable_buffers: &mut ReusableBuffers,
    ) -> bool {
        let ReusableBuffers {
            wakers,
            ended_locks,
        } = reusable_buffers;
        let mut state = self.lock();
        let ReceiveResult {
            received_at,
            may_have_more,
        } = state.machine.receive();
        let now = received_at.unwrap_or_else(|| self.runtime.now());
        self.flush(&mut state, now, wakers);
        let in_flight_count = state.machine.in_flight_count();
        let may_keep_reading = state
            .reader_selector
            .may_keep_reading(permit, in_flight_count);
        if may_have_more || state.needs_driver(now) {
            wakers.extend(state.driver_waker.clone());
        }
        std::mem::swap(&mut state.ended_locks, ended_locks);
        drop(state);
        ended_locks.clear();
        self.notify(wakers);
        may_keep_reading
    }

    fn may_keep_reading(&self, permit: SocketReadPermit) -> bool {
        let mut state = self.lock();
        let in_flight_count = state.machine.in_flight_count();
        let may_keep_reading = state
            .reader_selector
            .may_keep_reading(permit, in_flight_count);
        wake_driver_if_it_must_read(state);
        may_keep_reading
    }

    fn acquire_read_permit(&self) -> Option<SocketReadPermit> {
        // Use `try_lock`, because `lock` could block forever in a forked child. If another thread holds the mutex, the client is busy, so
        // return `None`. Only an idle client lets a caller read from the socket.
        let mut state = match self.state.try_lock() {
            Ok(state) => state,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return None,
        };
        let in_flight_count = state.machine.in_flight_count();
        state.reader_selector.acquire_read_permit(in_flight_count)
    }

    fn return_read_permit(&self, permit: SocketReadPermit) {
        let mut state = self.lock();
        state.reader_selector.return_read_permit(permit);
        wake_driver_if_it_must_read(state);
    }

    fn pause_reading(&self) -> bool {
        let mut state = self.lock();
        // Do not pause the driver while commands are waiting for the socket to become writable. Only the driver can send them.
        let in_flight_count = match state.machine.needs_driver() {
            true => None,
            false => state.machine.in_flight_count(),
        };
        let has_waiters_in_backoff = state.machine.leases().has_waiters_in_backoff();
        state
            .reader_selector
            .pause_reading(in_flight_count, has_waiters_in_backoff)
    }
}

/// Unlocks the state, and then wakes the driver if it must resume reading.
fn wake_driver_if_it_must_read<M: Machine>(state: MutexGuard<'_, ClientState<M>>) {
    if state.driver_must_read() {
        let driver_waker = state.driver_waker.clone();
        drop(state);
        driver_waker.into_iter().for_each(Waker::wake);
    }
}
