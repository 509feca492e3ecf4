//! Polls the work under a lock, in a way that lets a simulated pause hit it.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use tenure_core::time::Tick;

use crate::api::lock::Held;
use crate::api::locks::Timeout;
use crate::api::work_scope::as_work_of;
use crate::os::runtime::LockedTime;
use crate::types::debug::opaque_debug;

/// Checks for a loss before each poll of the work. This crate and `tenure-http` poll all work
/// under a lock through it.
///
/// Outside a simulation, both fields stay without effect.
pub struct WorkPoller {
    /// How many simulated pauses had begun at the last poll.
    known_pauses: Option<u32>,
    start: Option<Box<Start>>,
}

/// The first step of simulated work.
enum Start {
    /// It is delayed, so that a pause can begin before it.
    After(Timeout),
    At(Tick),
}

opaque_debug! { WorkPoller }

impl WorkPoller {
    /// Call this just before the first poll.
    #[inline]
    pub fn new(lock: &Held) -> WorkPoller {
        let delay = lock.handle.ops().ok().and_then(|ops| {
            let delay = ops.simulated_start_delay()?;
            ops.note_locked_time(lock.name(), LockedTime::Work(Duration::ZERO));
            Some(delay)
        });
        WorkPoller {
            known_pauses: None,
            start: delay.map(|delay| Box::new(Start::After(Timeout::new(&lock.handle, delay)))),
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
            if let Some(Start::At(start)) = self.start.as_deref() {
                let time = lock.handle.now().saturating_since(*start);
                ops.note_locked_time(lock.name(), LockedTime::Work(time));
            }
        }

        // A real pause can begin between the check and the poll of the work. A simulated one begins
        // between two polls, so the check has to wait for the next poll.
        if was_paused {
            cx.waker().wake_by_ref();
        } else if let Some(loss) = find_loss(cx) {
            return Poll::Ready(Err(loss));
        }

        if let Some(start) = self.start.as_deref_mut()
            && let Start::After(timeout) = start
        {
            ready!(timeout.poll(cx));
            *start = Start::At(lock.handle.now());
        }
        let output = ready!(as_work_of(lock, || work(cx)));
        // A pause between two frames of a body has hit no work.
        self.known_pauses = None;
        Poll::Ready(Ok(output))
    }
}
