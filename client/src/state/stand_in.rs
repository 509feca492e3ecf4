//! What the watchdog reads from a connection, and does on it in place of a late driver.

use std::mem::replace;
use std::sync::atomic::Ordering;
use std::task::{Context, Waker};
use std::time::Duration;

use tenure_core::internal::has_open_steps;
use tenure_core::time::Tick;

use super::Shared;
use super::backend::Backend;
use super::driver::run_event_loop;
use super::pulse::Connection;
use super::watchdog::reporter::Audience;
use super::watchdog::vigil::{Beat, Demand};
use crate::os::runtime::Runtime;

impl<M: Backend, R: Runtime> Connection for Shared<M, R> {
    fn beat(&self, on_work: &Waker) -> Option<Beat> {
        self.is_watched.store(true, Ordering::SeqCst);
        // The `dial` of a program can block under this mutex, and other clients need the watchdog.
        let Some(mut state) = self.try_lock() else {
            return Some(Beat::Unknown);
        };
        if state.driver_ended {
            return None;
        }
        if !state.has_work() {
            state.work_waker = Some(on_work.clone());
            return None;
        }
        if state.is_stalled {
            return Some(Beat::Stalled);
        }

        // A driver that has yielded has no timer, so the deadlines of the leases count too.
        let now = self.runtime.now();
        let wake_time = state.timer_deadline.min(state.requested_wake_time);
        let wake_time = wake_time.min(state.next_grant_check()).min(state.probed_at);
        let beat = Beat::at(now, wake_time.min(state.backend.deadline(now)));

        // No deadline shows that a reply lies unread, or that a request was never sent.
        let has_io = has_open_steps(state.backend.leases()) || !state.queries.is_empty();
        if has_io && state.probed_at == Tick::MAX {
            state.probed_at = now;
            let driver = state.driver_waker.clone();
            drop(state);
            driver.into_iter().for_each(Waker::wake);
        }
        Some(beat)
    }

    fn stand_in(&self, cx: &mut Context<'_>) -> Option<Demand> {
        let demand = self.with_state(|state| {
            if state.driver_ended || !state.has_work() {
                return None;
            }
            // The sockets are about to forget the driver's waker. So wake the driver now: it then
            // takes its work back as soon as its runtime runs again.
            if !replace(&mut state.is_stalled, true) {
                let driver_waker = state.driver_waker.replace(cx.waker().clone());
                state.wakers.extend(driver_waker);
            }

            state.backend.recheck_sockets();
            let _ = run_event_loop(state, &self.runtime, None, cx);
            Some(Demand {
                due_in: state.timer_deadline.saturating_since(self.runtime.now()),
                awaits_socket: state.backend.awaits_socket(),
            })
        });
        if let Some(login_task) = self.login_task.get() {
            login_task.stand_in(cx);
        }
        self.run_calls(false);
        demand
    }

    fn audience(&self) -> Audience {
        Audience {
            observers: self.observers.clone(),
            store: self.store_name,
        }
    }

    fn shortest_lease(&self) -> Option<Duration> {
        self.try_lock()?.shortest_lease()
    }
}
