//! Runs a driver in a task that the watchdog can replace at any time.
//!
//! Tokio's idle workers do not take a task from a blocked one by themselves: see decision 24. A
//! spawn from outside the runtime wakes one of them.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Poll, Waker};

use tenure_client::internal::{Executor, Watch};
use tenure_client::runtime::Driver;
use tokio::runtime::{Handle, RuntimeFlavor};

/// A new task can itself be stuck behind the blocked worker, so a move is repeated. But tasks must
/// not pile up in a runtime whose workers are all blocked.
const MAX_UNSTARTED_TASKS: usize = 16;

/// Spawns the driver on the current runtime, and watches it from its first request on.
#[track_caller]
pub(crate) fn spawn(driver: Driver) {
    let watch = Watch::of(&driver);
    let has_other_workers = Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
    if has_real_clock() && (has_other_workers || watch.allows_stand_in()) {
        watch.start(MovableTask::spawn(driver));
    } else {
        tokio::spawn(driver);
    }
}

/// Prepares a driver that you spawn yourself, so that its locks are renewed while its executor is
/// busy or blocked. Without this, they expire.
///
/// ```
/// use tenure::Config;
/// use tenure::runtime::{TokioRuntime, memory_with, watched};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), tenure_client::Error> {
/// let (locks, driver) = memory_with(TokioRuntime::new(), &Config::in_memory())?;
/// let tasks = tokio::task::LocalSet::new();
/// tasks.spawn_local(watched(driver));
/// let _lock = tasks.run_until(locks.acquire("report")).await?;
/// # Ok(()) }
/// ```
///
/// # Panics
/// Panics outside a tokio runtime.
#[track_caller]
pub fn watched(driver: Driver) -> impl Future<Output = ()> + Send {
    let runtime = Arc::new(Handle::current());
    if has_real_clock() && Watch::of(&driver).allows_stand_in() {
        Watch::of(&driver).start(InRuntime(Arc::downgrade(&runtime)));
    }
    async move {
        let _runtime = runtime;
        driver.await;
    }
}

/// Only the driver's task owns the handle, so that the end of the runtime closes its files.
struct InRuntime(Weak<Handle>);

impl Executor for InRuntime {
    fn enter(&self, look: &mut dyn FnMut()) {
        let Some(runtime) = self.0.upgrade() else {
            return;
        };
        let _context = runtime.enter();
        // A test can pause its time after it has connected.
        if has_real_clock() {
            look();
        }
    }
}

/// Returns `false` if the time of the current runtime is paused, or ever was. Help from another
/// thread would make such a test or simulation depend on chance.
fn has_real_clock() -> bool {
    let before = std::time::Instant::now();
    let now = tokio::time::Instant::now().into_std();
    (before..=std::time::Instant::now()).contains(&now)
}

/// What the tasks of a driver share. `None` once the driver has ended.
type SharedSeat = Mutex<Option<Seat>>;

struct Seat {
    driver: Driver,
    /// How often the driver has moved. Only the task of the last move polls it.
    moves: u64,
    /// The waker of that task.
    waker: Waker,
    _runtime: Arc<Handle>,
}

/// Moves a driver between tasks.
///
/// Only those tasks own the driver and the runtime's handle. So the end of the runtime still waits
/// for the last releases, and closes its files.
struct MovableTask {
    seat: Weak<SharedSeat>,
    runtime: InRuntime,
    unstarted_tasks: Arc<AtomicUsize>,
}

impl MovableTask {
    /// Spawns the driver on the current runtime.
    #[track_caller]
    fn spawn(driver: Driver) -> MovableTask {
        let runtime = Arc::new(Handle::current());
        let seat = Arc::new(Mutex::new(Some(Seat {
            driver,
            moves: 0,
            waker: Waker::noop().clone(),
            _runtime: Arc::clone(&runtime),
        })));
        let task = MovableTask {
            seat: Arc::downgrade(&seat),
            runtime: InRuntime(Arc::downgrade(&runtime)),
            unstarted_tasks: Arc::default(),
        };
        runtime.spawn(drive(seat, 0));
        task
    }
}

impl Executor for MovableTask {
    fn enter(&self, look: &mut dyn FnMut()) {
        self.runtime.enter(look);
    }

    /// Spawns a task that takes the driver over. Until it does, the old task may still run it.
    fn nudge(&self) {
        let Some(runtime) = self.runtime.0.upgrade() else {
            return;
        };
        if self.unstarted_tasks.load(Ordering::Relaxed) >= MAX_UNSTARTED_TASKS {
            return;
        }

        let unstarted_tasks = Arc::clone(&self.unstarted_tasks);
        unstarted_tasks.fetch_add(1, Ordering::Relaxed);
        let seat = self.seat.clone();
        runtime.spawn(async move {
            unstarted_tasks.fetch_sub(1, Ordering::Relaxed);
            if let Some(seat) = seat.upgrade()
                && let Some(moves) = take_over(&seat)
            {
                drive(seat, moves).await;
            }
        });
    }
}

/// Counts a move, and returns its number. Returns `None` if the driver has ended, or is running and
/// so needs no move.
fn take_over(seat: &SharedSeat) -> Option<u64> {
    let mut seat = seat.try_lock().ok()?;
    let seat = seat.as_mut()?;
    seat.moves += 1;
    // The old task ends when it next runs.
    seat.waker.wake_by_ref();
    Some(seat.moves)
}

/// Polls the driver until it has ended, or has moved again.
async fn drive(seat: Arc<SharedSeat>, moves: u64) {
    poll_fn(|cx| {
        let mut guard = seat.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(seat) = guard.as_mut().filter(|seat| seat.moves == moves) else {
            return Poll::Ready(());
        };
        seat.waker.clone_from(cx.waker());
        let poll = Pin::new(&mut seat.driver).poll(cx);
        if poll.is_ready() {
            // An old task can keep the seat alive for as long as its worker is blocked.
            *guard = None;
        }
        poll
    })
    .await;
}
