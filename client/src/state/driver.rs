//! The driver: the background task that reads replies, renews locks and reconnects.

use std::future::Future;
use std::mem::{replace, take};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tenure_core::time::Tick;

use super::backend::Backend;
use super::blocking_reader::BlockingReader;
use super::handle::Task;
use super::pulse::Pulse;
use super::watchers;
use super::{ClientState, Shared};
use crate::os::runtime::{Runtime, Timer};
use crate::types::debug::opaque_debug;

/// While any lock is held, the driver wakes at least this often to check the clock. Timers stop
/// while the machine is suspended, so a timer alone could report an expiry much too late.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of rounds (read, handle timeouts, write) before the driver yields to other
/// tasks.
const MAX_ROUNDS_BEFORE_YIELD: usize = 32;

/// The background task of a client. The driver reads replies, renews locks, handles timeouts and
/// reconnects. Spawn this future on a runtime.
///
/// The driver ends after every handle and guard has been dropped, or after
/// [`Locks::close`](crate::Locks::close). In both cases, it first waits until every lock has been
/// released or has expired.
///
/// If the driver is dropped earlier, for example because its runtime shuts down, the client is
/// closed. Requests then fail, and held locks are reported as lost. A watched client still renews
/// those that [blocking work keeps](crate::Held::keep_for).
///
/// Dropping the driver blocks the thread until the server has confirmed the pending releases, and
/// so can dropping a guard or the last handle afterwards. All of them together wait at most for the
/// [reply timeout](crate::Config::reply_timeout) or 5 s, whichever is longer. The remaining locks
/// are free when their leases end. These limits apply to each connection, and a client that uses
/// [replicas](crate::LockOptions::replicas) has two connections.
#[must_use = "nothing is read and nothing is renewed unless the driver is run: spawn it"]
pub struct Driver {
    /// The driver of the main connection.
    main_driver: Task,
    is_main_driver_done: bool,
    /// The driver of the second connection. The client uses that connection only for locks that
    /// replicas must confirm.
    replicated_lock_driver: Option<Task>,
    /// The waker with which `replicated_lock_driver` was last polled.
    replicated_lock_driver_waker: Option<Waker>,
    blocking_reader: BlockingReader,
    pub(super) pulse: Pulse,
}

impl Driver {
    pub(crate) fn new<M: Backend, R: Runtime>(
        shared: Arc<Shared<M, R>>,
        second_connection: Option<Arc<Shared<M, R>>>,
    ) -> Driver {
        let driver_of = |shared| -> Task {
            Box::pin(ConnectionDriver {
                shared,
                timer: None,
                has_yielded: false,
                tasks: FuturesUnordered::new(),
            })
        };
        Driver {
            pulse: Pulse::new(&shared, second_connection.as_ref()),
            main_driver: driver_of(Arc::clone(&shared)),
            is_main_driver_done: false,
            replicated_lock_driver: second_connection.map(driver_of),
            replicated_lock_driver_waker: None,
            blocking_reader: BlockingReader {
                shared,
                uses_second_connection: Arc::default(),
            },
        }
    }

    /// Returns a [`BlockingReader`], which lets a thread read the reply to its own request.
    pub fn blocking_reader(&self) -> BlockingReader {
        self.blocking_reader.clone()
    }
}

impl Future for Driver {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if !self.is_main_driver_done {
            self.is_main_driver_done = self.main_driver.as_mut().poll(cx).is_ready();
        }

        // The second connection is only for locks that wait for replicas, so most clients never use
        // it. If the connection is unused, poll `replicated_lock_driver` only when the waker has
        // changed or the main driver has ended.
        let is_used = &self.blocking_reader.uses_second_connection;
        let last_waker = self.replicated_lock_driver_waker.as_ref();
        let has_current_waker = last_waker.is_some_and(|waker| waker.will_wake(cx.waker()));
        if is_used.load(Ordering::Acquire) || self.is_main_driver_done || !has_current_waker {
            self.replicated_lock_driver_waker = Some(cx.waker().clone());
            self.replicated_lock_driver
                .take_if(|driver| driver.as_mut().poll(cx).is_ready());
        }

        if self.is_main_driver_done && self.replicated_lock_driver.is_none() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

opaque_debug! { Driver }

/// The driver of one connection.
struct ConnectionDriver<M: Backend, R: Runtime> {
    shared: Arc<Shared<M, R>>,
    /// `None` until the first poll, because the timer must be created inside the runtime.
    timer: Option<Pin<Box<R::Timer>>>,
    /// Whether the driver has already yielded for the current batch of requests. It yields once
    /// before it sends a batch, so that other tasks can add their requests.
    has_yielded: bool,
    /// The writes of `once` that have outlived their callers, and the provider of credentials.
    tasks: FuturesUnordered<Task>,
}

impl<M: Backend, R: Runtime> Future for ConnectionDriver<M, R> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let ConnectionDriver {
            shared,
            timer,
            has_yielded,
            tasks,
        } = &mut *self;
        if !shared.owner_process.is_current() {
            return Poll::Ready(());
        }
        let timer = timer.get_or_insert_with(|| Box::pin(shared.runtime.timer()));
        let mut _dropped_after_unlock = None;
        let poll = shared.with_state(|state| {
            _dropped_after_unlock = watchers::replace_waker(&mut state.driver_waker, cx);
            if !state.new_tasks.is_empty() {
                tasks.extend(state.new_tasks.drain(..));
            }
            state.probed_at = Tick::MAX;
            if state.is_stalled {
                // The watchdog has moved the deadline, but not the timer.
                state.is_stalled = false;
                state.timer_deadline = Tick::MAX;
            }
            let must_yield = state.batched_request_count > 0 && !*has_yielded;
            *has_yielded = must_yield;
            if must_yield {
                // Yield, so that other tasks can add their requests to the same write.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            run_event_loop(state, &shared.runtime, Some(timer), cx)
        });
        if let Some(login_task) = shared.login_task.get() {
            login_task.poll(cx);
        }
        while !tasks.is_empty() && tasks.poll_next_unpin(cx).is_ready() {}
        shared.run_calls(false);
        poll
    }
}

/// Reads, handles timeouts and writes until there is nothing left to do. Returns `Ready` when the
/// client has ended.
///
/// The watchdog has no `timer`. It must call this function again by `state.timer_deadline`.
#[inline(always)]
pub(super) fn run_event_loop<M: Backend, R: Runtime>(
    state: &mut ClientState<M, R>,
    runtime: &R,
    mut timer: Option<&mut Pin<Box<R::Timer>>>,
    cx: &mut Context<'_>,
) -> Poll<()> {
    state.batched_request_count = 0;
    state.resume_reading_in_driver();
    for _ in 0..MAX_ROUNDS_BEFORE_YIELD {
        // Read first, so that no lock is given up while its reply waits to be read (rule S2).
        let mut received = state.backend.receive(Some(cx));
        let mut now = received.received_at.unwrap_or_else(|| runtime.now());
        if !received.may_have_more && state.backend.deadline(now) <= now {
            // A timeout is due. After a pause of the process, the socket can contain a reply that
            // the runtime has not reported yet. Read the socket directly, so that this reply is
            // processed before the timeout (rule S2 in `docs/internals/rules.md`).
            let direct_read = state.backend.receive(None);
            if let Some(received_at) = direct_read.received_at {
                received = direct_read;
                now = received_at;
            }
        }

        // The driver may have taken the reply for which a thread waits on the socket.
        if received.received_at.is_some() {
            state.reader_selector.invalidate_read_permit();
        }
        if received.may_have_more {
            // Read the remaining data before checking for timeouts. Otherwise a renewal could time
            // out although its reply has already arrived.
            state.flush(now);
            continue;
        }

        // All replies that have arrived are processed, so it is safe to act on what is due.
        state.backend.handle_timeout(now);
        state.flush(now);
        if state.next_resumption() <= now {
            state.resume_waits(now);
        }
        if state.next_grant_check() <= now {
            state.check_contested_grants(now);
        }

        if state.has_ended() {
            // The driver ends in its own task, where it can deliver the last events.
            if timer.is_none() {
                return Poll::Pending;
            }
            state.driver_ended = true;
            state.backend.shut_down();
            return Poll::Ready(());
        }
        if state.backend.poll_send(cx).is_ready() {
            continue;
        }

        // Nothing is left to do. Find the earliest time at which the driver must run again.
        let requested_wake_time = replace(&mut state.requested_wake_time, Tick::MAX);
        let due = state.backend.deadline(now).min(requested_wake_time);
        let due = due
            .min(state.next_resumption())
            .min(state.next_grant_check());
        let mut due = due.min(state.watchers.take_due_wakers(now, &mut state.wakers));
        // A timer does not count a suspension of the machine, but the clock does (rule S12).
        if state.backend.leases().holds_any_lock() {
            due = due.min(now + CLOCK_CHECK_INTERVAL);
        }

        // If the timer is already set to an earlier time, do not reset it. An early wake-up costs
        // only one extra check, and most deadlines are cancelled before they are due.
        if due < state.timer_deadline || state.timer_deadline <= now {
            state.timer_deadline = due;
            if let (true, Some(timer)) = (due != Tick::MAX, &mut timer) {
                timer.as_mut().set(due);
            }
        }
        let Some(timer) = &mut timer else {
            return Poll::Pending;
        };
        if state.timer_deadline == Tick::MAX || timer.as_mut().poll(cx).is_pending() {
            return Poll::Pending;
        }

        // The timer has fired. Clear its deadline, so that the next round sets a new one.
        state.timer_deadline = Tick::MAX;
    }

    // There may be more to do, but other tasks and callers need their turn.
    cx.waker().wake_by_ref();
    Poll::Pending
}

impl<M: Backend, R: Runtime> Drop for ConnectionDriver<M, R> {
    fn drop(&mut self) {
        if !self.shared.owner_process.is_current() {
            // Leak the state, so that a forked child never drops the socket. `Handle::drop`
            // explains why.
            return std::mem::forget(Arc::clone(&self.shared));
        }
        if let Some(login_task) = self.shared.login_task.get() {
            login_task.end();
        }
        // Close the client, so that it sends its last commands and reports its last events. Then
        // wait for the replies. Releases that get no reply are reported as unconfirmed.
        self.shared.close_without_driver();
        self.shared.wait_for_releases();
        let _dropped_after_unlock = self.shared.change_and_send(|state, now| {
            state.handle_driver_end(now);
            state.resume_reading_in_driver();
            let wakers = [state.driver_waker.take(), state.work_waker.take()];
            (wakers, take(&mut state.new_tasks))
        });
    }
}
