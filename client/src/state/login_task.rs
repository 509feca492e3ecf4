//! The task of a blocking provider of credentials, which both the driver and the watchdog poll.
//!
//! That task only starts a thread for each call. So unlike an async provider, it runs none of the
//! user's code, and can get new credentials while the runtime is stuck.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};

use super::handle::Task;

/// `None` once the driver has ended.
pub(super) struct LoginTask(Mutex<Option<Running>>);

struct Running {
    /// This task never ends.
    task: Task,
    driver_waker: Waker,
}

impl LoginTask {
    pub(super) fn new(task: Task) -> LoginTask {
        let driver_waker = Waker::noop().clone();
        LoginTask(Mutex::new(Some(Running { task, driver_waker })))
    }

    /// Polls the task for the driver.
    pub(super) fn poll(&self, cx: &mut Context<'_>) {
        if let Some(running) = &mut *self.lock() {
            running.driver_waker.clone_from(cx.waker());
            let _ = running.task.as_mut().poll(cx);
        }
    }

    /// Polls the task for the watchdog.
    pub(super) fn stand_in(&self, cx: &mut Context<'_>) {
        let driver_waker = self.lock().as_mut().map(|running| {
            let _ = running.task.as_mut().poll(cx);
            running.driver_waker.clone()
        });
        // The task now has the watchdog's waker, so the driver must poll it again.
        driver_waker.into_iter().for_each(Waker::wake);
    }

    /// Drops the task. Its timers must not be polled after the end of their runtime.
    pub(super) fn end(&self) {
        let _dropped_after_unlock = self.lock().take();
    }

    fn lock(&self) -> MutexGuard<'_, Option<Running>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
