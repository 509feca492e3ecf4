//! Waits for the last releases when no driver is left to do so. All these waits share one budget.

use std::sync::{Arc, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use super::Shared;
use super::backend::{Backend, CallRunner};
use crate::os::process::HAS_CLOCK;
use crate::os::runtime::Runtime;

/// The shortest and the longest pause between two checks. The pause doubles after each check.
const POLL_DELAYS: [Duration; 2] = [Duration::from_micros(50), Duration::from_millis(5)];
/// The pause before a release that the store has postponed is repeated.
const POSTPONED_RELEASE_PAUSE: Duration = Duration::from_millis(100);

impl<M: Backend, R: Runtime> Shared<M, R> {
    /// Blocks until a file or a database has executed the queued calls.
    ///
    /// While other guards are left, only a fifth of the budget is used. The releases then gather in
    /// batches, and the last guard waits for all of them.
    pub(super) fn wait_for_last_calls(&self, call_runner: &Arc<dyn CallRunner>) {
        let share = match self.lock().drain_result() {
            Some(_) => 1,
            None => 5,
        };
        self.wait_until_spent(self.shutdown_wait / share, |deadline| {
            self.wait_for_worker(call_runner, deadline);
        });
    }

    /// If the store is a file or a database, blocks until it has executed the pending releases.
    pub(super) fn wait_for_release_calls(&self) {
        let Some(call_runner) = &self.call_runner else {
            return;
        };
        let has_releases = || !self.lock().backend.leases().is_empty();
        self.wait_until_spent(self.shutdown_wait, |deadline| {
            while has_releases() && Instant::now() < deadline {
                self.wait_for_worker(call_runner, deadline);
                // No timer of the driver may be left to repeat a postponed release.
                if !has_releases() || !call_runner.resume_calls() {
                    return;
                }
                thread::sleep(POSTPONED_RELEASE_PAUSE);
            }
        });
    }

    /// The worker makes the calls, because a call on this thread could outlast the deadline.
    fn wait_for_worker(&self, call_runner: &Arc<dyn CallRunner>, deadline: Instant) {
        let [mut pause, longest_pause] = POLL_DELAYS;
        loop {
            let was_busy = call_runner.is_busy();
            // A result can lead to another call.
            self.receive();
            Arc::clone(call_runner).spawn_worker();
            if !was_busy && !call_runner.is_busy() || Instant::now() >= deadline {
                return;
            }
            thread::sleep(pause);
            pause = longest_pause.min(2 * pause);
        }
    }

    /// Blocks until the server has replied to the pending releases. Closing the socket too early
    /// could make the server discard these commands. This thread reads the replies itself, because
    /// the runtime has shut down or the process is about to exit.
    ///
    /// This method checks the socket repeatedly, and sleeps between the checks. A blocking read
    /// could hang, because a driver that is still running could take the reply first.
    pub(super) fn wait_for_releases(&self) {
        while self.receive() {}
        self.wait_until_spent(self.shutdown_wait, |deadline| {
            let mut awaited = None;
            let mut give_up_at = deadline;
            let [mut pause, longest_pause] = POLL_DELAYS;
            loop {
                let missing_replies = self.lock().backend.replies_needed_before_close();
                if missing_replies.is_none() {
                    return;
                }

                // Give up early on a silent server: after a fifth of the budget without progress.
                let now = Instant::now();
                if missing_replies != awaited {
                    awaited = missing_replies;
                    give_up_at = deadline.min(now + self.shutdown_wait / 5);
                }
                if now >= give_up_at {
                    return self.lock().backend.give_up_replies();
                }

                thread::sleep(pause);
                pause = longest_pause.min(2 * pause);
                while self.receive() {}
            }
        });
    }

    /// Calls `wait` with the time at which all waits together will have taken `budget`.
    fn wait_until_spent(&self, budget: Duration, wait: impl FnOnce(Instant)) {
        if HAS_CLOCK {
            let waited = || {
                self.shutdown_waited
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
            };
            let began_at = Instant::now();
            let before = *waited();
            wait(began_at + budget.saturating_sub(before));
            // Threads that wait side by side count once.
            let mut waited = waited();
            *waited = waited.max(before + began_at.elapsed());
        }
    }
}
