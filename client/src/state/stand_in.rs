//! What the watchdog reads from a connection, and does on it in place of a late driver.

use std::mem::replace;
use std::task::{Context, Waker};

use super::Shared;
use super::backend::Backend;
use super::driver::run_event_loop;
use super::pulse::Connection;
use super::watchdog::reporter::Audience;
use super::watchdog::vigil::{Beat, Demand};
use crate::os::runtime::Runtime;

impl<M: Backend, R: Runtime> Connection for Shared<M, R> {
    fn beat(&self, on_grant: &Waker) -> Option<Beat> {
        let mut state = self.lock();
        if state.driver_ended {
            return None;
        }
        // A request counts like a lock, because its grant may be waiting to be read.
        if state.backend.leases().is_empty() {
            state.grant_waker = Some(on_grant.clone());
            return None;
        }
        if state.is_stalled {
            return Some(Beat::Stalled);
        }

        // A driver that has yielded has no timer, so the deadlines of the leases count too.
        let now = self.runtime.now();
        let wake_time = state.timer_deadline.min(state.requested_wake_time);
        Some(Beat::at(now, wake_time.min(state.backend.deadline(now))))
    }

    fn stand_in(&self, cx: &mut Context<'_>) -> Option<Demand> {
        let demand = self.with_state(|state| {
            if state.driver_ended || state.backend.leases().is_empty() {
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

    fn audience(&self) -> Option<Audience> {
        (!self.observers.is_empty()).then(|| Audience {
            observers: self.observers.clone(),
            store: self.store_name,
        })
    }
}
