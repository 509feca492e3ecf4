//! One process of a service, and its faults.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::TokioSim;
use super::current::AsReplica;
use super::deploys::Deploy;
use super::sentinels::Place;

/// One process of a service, which a test can crash, pause and cut off. Cheap to clone.
///
/// Faults affect all tasks of a service that it has [started](Replica::start), and the futures that
/// were passed to [`run`](Replica::run). They also affect its clients, and the work that these
/// clients run with `run`, `once`, `lead` or an HTTP layer in any task.
#[derive(Clone)]
pub struct Replica {
    pub(super) sim: TokioSim,
    pub(super) name: String,
    pub(super) faults: Arc<Mutex<Faults>>,
}

#[derive(Default)]
pub(super) struct Faults {
    crash_count: u64,
    is_paused: bool,
    pub(super) pause_count: u32,
    /// The time between the first check of a lock and the first step of its work.
    pub(super) start_delay: Option<Duration>,
    /// If a pause is armed: after how many more timers it begins. It is 0 until the planned time.
    timers_until_pause: Option<u64>,
    holds_locked_work: bool,
    is_cut_off: bool,
    /// Whether the service of a `FaultTest` has ended with an error or a panic.
    has_failed: bool,
    /// When the last pause or cut has ended.
    recovered_at: Option<Duration>,
    pub(super) deploy: Deploy,
    /// What the current process has sent to the server.
    pub(super) sent: Vec<u8>,
    gate_count: u64,
    /// The waker of each gate. Tokio's `watch` would wake them in a random order.
    wakers: BTreeMap<u64, Waker>,
    /// The tasks that have polled work under a lock since the last change. A pause wakes them all.
    /// Otherwise, work could skip the check of its lock long after the pause.
    locked_work: Vec<Waker>,
    /// The addresses of these tasks, which keep duplicates out.
    locked_work_addresses: BTreeSet<usize>,
}

impl Faults {
    pub(super) fn last_fault(&self, now: Duration) -> Option<Duration> {
        (self.is_paused || self.is_cut_off)
            .then_some(now)
            .or(self.recovered_at)
    }
}

impl Replica {
    /// Makes `future` a part of this replica. Await or spawn the result.
    ///
    /// The future is not polled during a pause. At a crash it is dropped, and the result is `None`.
    /// If it panics, the simulation fails. None of this applies to the tasks that it spawns, unless
    /// they use `run` too. For a whole service, use [`start`](Replica::start). But without a
    /// started service, paused time jumps to the next timer, which suits tests of many days.
    pub fn run<F: Future>(&self, future: F) -> impl Future<Output = Option<F::Output>> + use<F> {
        let gate = self.gate();
        async move {
            let mut future = pin!(future);
            poll_fn(|cx| {
                if gate.has_crashed() {
                    return Poll::Ready(None);
                }
                if gate.watch(cx).is_paused {
                    return Poll::Pending;
                }
                let _as_replica = AsReplica::enter(&gate.replica.name);
                let poll = AssertUnwindSafe(|| future.as_mut().poll(cx).map(Some));
                catch_unwind(poll).unwrap_or_else(|panic| {
                    gate.replica.record_own_panic();
                    resume_unwind(panic)
                })
            })
            .await
        }
    }

    /// Kills the process. It releases nothing, so its locks stay taken until their leases end.
    ///
    /// To restart it, [start](Replica::start) the service again. Under turmoil, use `bounce`.
    pub fn crash(&self) {
        self.end_process("crashes");
    }

    pub(super) fn end_process(&self, how: &str) {
        self.sim
            .timeline
            .end_process(self.sim.now(), &self.name, how);
        self.change(|faults| {
            faults.crash_count += 1;
            faults.is_paused = false;
            faults.timers_until_pause = None;
            faults.has_failed = false;
            faults.deploy = Deploy::Unaware;
            faults.sent.clear();
        });
    }

    /// Stops the process until [`resume`](Replica::resume). Its clock keeps running.
    ///
    /// The pause begins at the worst moment: right after `run`, `once`, `lead` or an HTTP layer has
    /// checked its lock. So the work continues until its next `await` that blocks, even if the lock
    /// is lost.
    pub fn pause(&self) {
        self.log_fault("is paused");
        self.faults().timers_until_pause = None;
        self.stop();
    }

    fn stop(&self) {
        self.change(|faults| {
            faults.is_paused = true;
            faults.pause_count += 1;
        });
    }

    /// Ends a pause.
    pub fn resume(&self) {
        self.log_fault("resumes");
        self.note_recovery();
        self.change(|faults| faults.is_paused = false);
    }

    /// Holds back all bytes between this replica and the server until [`repair`](Replica::repair).
    pub fn cut_off(&self) {
        self.log_fault("is cut off");
        self.change(|faults| faults.is_cut_off = true);
    }

    /// Lets this replica reach the server again.
    pub fn repair(&self) {
        self.log_fault("can reach the server again");
        self.note_recovery();
        self.change(|faults| faults.is_cut_off = false);
    }

    fn note_recovery(&self) {
        let now = self.sim.now();
        self.faults().recovered_at = Some(now);
    }

    /// Adds a line to the [report](TokioSim::report), after the time and the name of this replica.
    pub fn log(&self, what: &str) {
        self.sim.timeline.note(self.sim.now(), &self.name, what);
    }

    pub(super) fn log_fault(&self, what: &str) {
        self.sim
            .timeline
            .note_fault(self.sim.now(), &self.name, what);
    }

    pub(super) fn arm_pause(&self, timers: u64) {
        self.faults().timers_until_pause = Some(timers);
    }

    /// Notes that a timer has fired, and begins an armed pause if it is due.
    pub(super) fn count_timer(&self) {
        let Some(left @ 1..) = self.faults().timers_until_pause else {
            return;
        };
        self.faults().timers_until_pause = Some(left - 1);
        if left == 1 {
            self.log_fault("stops at an `await`, ahead of its pause or crash");
            self.stop();
        }
    }

    pub(super) fn hold_locked_work(&self, is_held: bool) {
        self.change(|faults| faults.holds_locked_work = is_held);
    }

    pub(super) fn mark_as_failed(&self) {
        self.faults().has_failed = true;
    }

    pub(super) fn needs_restart(&self) -> bool {
        let faults = self.faults();
        faults.has_failed && !faults.is_paused
    }

    pub(super) fn gate(&self) -> Gate {
        let mut faults = self.faults();
        faults.gate_count += 1;
        Gate {
            replica: self.clone(),
            id: faults.gate_count,
            crash_count: faults.crash_count,
        }
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut Faults)) {
        change(&mut self.faults());
        let wakers = std::mem::take(&mut self.faults().wakers);
        let locked_work = std::mem::take(&mut self.faults().locked_work);
        self.faults().locked_work_addresses.clear();
        wakers
            .into_values()
            .chain(locked_work)
            .for_each(Waker::wake);
    }

    pub(super) fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tells one future or connection whether the faults of its replica let it proceed.
pub(super) struct Gate {
    pub(super) replica: Replica,
    id: u64,
    crash_count: u64,
}

impl Gate {
    /// Returns whether the replica has crashed since this gate was created.
    pub(super) fn has_crashed(&self) -> bool {
        self.replica.faults().crash_count != self.crash_count
    }

    pub(super) fn is_running(&self) -> bool {
        !self.has_crashed() && !self.replica.faults().is_paused
    }

    /// Waits until the end of a pause, or forever after a crash. Several tasks can wait at once.
    pub(super) fn poll_running(&self, cx: &Context<'_>) -> Poll<()> {
        let is_running = self.is_running();
        let mut faults = self.replica.faults();
        if faults
            .locked_work_addresses
            .insert(cx.waker().data().addr())
        {
            faults.locked_work.push(cx.waker().clone());
        }
        if is_running && !faults.holds_locked_work {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Waits until an armed pause begins.
    pub(super) fn poll_armed_pause(&self, cx: &Context<'_>) -> Poll<()> {
        match self.watch(cx).timers_until_pause {
            Some(0) => Poll::Ready(()),
            _ => Poll::Pending,
        }
    }

    /// Waits until bytes can travel between the replica and `place`.
    pub(super) fn poll_link(&self, place: Place, cx: &Context<'_>) -> Poll<()> {
        // The driver can still be in the poll in which an observer or its work has caused a crash.
        let is_cut_off = self.has_crashed() || self.watch(cx).is_cut_off;
        if is_cut_off || (self.replica.sim.state().sentinels).separates(&self.replica.name, place) {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }

    /// Returns the faults, and wakes the task when they change.
    pub(super) fn watch(&self, cx: &Context<'_>) -> MutexGuard<'_, Faults> {
        let mut faults = self.replica.faults();
        faults.wakers.insert(self.id, cx.waker().clone());
        faults
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        let _dropped_after_unlock = self.replica.faults().wakers.remove(&self.id);
    }
}
