//! Polls the work under a lock, in a way that lets a simulated pause hit it.

use std::task::{Context, Poll, ready};

use crate::api::lock::Held;
use crate::api::locks::Timeout;
use crate::api::work_scope::as_work_of;
use crate::types::debug::opaque_debug;

/// Checks for a loss before each poll of the work. This crate and `tenure-http` poll all work
/// under a lock through it.
///
/// Outside a simulation, both fields stay without effect.
pub struct WorkPoller {
    /// How many simulated pauses had begun at the last poll.
    known_pauses: Option<u32>,
    /// Delays the first step, so that a simulated pause can begin before it.
    start: Option<Box<Timeout>>,
}

opaque_debug! { WorkPoller }

impl WorkPoller {
    /// Call this just before the first poll.
    #[inline]
    pub fn new(lock: &Held) -> WorkPoller {
        let delay = (lock.handle.ops().ok()).and_then(|it| it.simulated_start_delay());
        WorkPoller {
            known_pauses: None,
            start: delay.map(|delay| Box::new(Timeout::new(&lock.handle, delay))),
        }
    }

    /// Polls `work` as work of `lock`, unless `find_loss` finds a loss first.
    #[inline]
    pub fn poll<T, E>(
        &mut self,
        lock: &Held,
        cx: &mut Context<'_>,
        find_loss: impl FnOnce(&mut Context<'_>) -> Option<E>,
        work: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<Result<T, E>> {
        let mut was_paused = false;
        if let Ok(ops) = lock.handle.ops() {
            let pauses = ready!(ops.poll_running(cx));
            was_paused = (self.known_pauses.replace(pauses)).is_some_and(|known| known != pauses);
        }

        // A real pause can begin between the check and the poll of the work. A simulated one begins
        // between two polls, so the check has to wait for the next poll.
        if was_paused {
            cx.waker().wake_by_ref();
        } else if let Some(loss) = find_loss(cx) {
            return Poll::Ready(Err(loss));
        }

        if let Some(timeout) = &mut self.start {
            ready!(timeout.poll(cx));
            self.start = None;
        }
        let output = ready!(as_work_of(lock, || work(cx)));
        // A pause between two frames of a body has hit no work.
        self.known_pauses = None;
        Poll::Ready(Ok(output))
    }
}
