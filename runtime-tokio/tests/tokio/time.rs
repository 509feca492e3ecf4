//! Tests of time limits with tokio's paused time. Hours pass at once, and everything happens at the
//! documented time. Some tests simulate a suspended machine, during which tokio's clock stands
//! still.

use std::assert_matches;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::once::Period;
use tenure_client::runtime::Runtime as _;
use tenure_client::runtime::memory_with;
use tenure_client::{
    Cause, Config, Error, Event, Held, LockOptions, Locks, Observer, ReleaseError, RunError, Wait,
};
use tenure_support::Attempted;
use tenure_tokio::TokioRuntime;
use tokio::time::{Instant, sleep, timeout};

const LEASE: Duration = Duration::from_secs(30);
/// The precision of tokio's timers. They never fire early, and at most this late.
const TIMER_PRECISION: Duration = Duration::from_millis(2);

#[track_caller]
fn assert_at(since: Instant, expected: Duration) {
    let elapsed = since.elapsed();
    assert!(
        elapsed >= expected && elapsed <= expected + TIMER_PRECISION,
        "{elapsed:?} instead of {expected:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn lease_is_renewed_for_hours_of_virtual_time() {
    let locks = tenure_tokio::memory();
    let lock = locks.lock("a").lease(LEASE).acquire().await.unwrap();
    for _ in 0..6 {
        sleep(Duration::from_hours(1)).await;
        assert!(lock.is_held());
        assert!(lock.remaining() > LEASE / 2);
    }
    assert_matches!(locks.try_acquire("a").await, Err(Error::Taken { .. }));
    assert!(lock.release().await.unwrap().confirmed);
    assert!(locks.try_acquire("a").await.succeeded());
}

#[tokio::test(start_paused = true)]
async fn without_renewal_the_loss_is_reported_one_stop_window_before_expiry() {
    let locks = tenure_tokio::memory();
    let start = Instant::now();
    let request = locks.lock("a").lease(LEASE).no_renew();
    let lock = request.acquire().await.unwrap();
    assert_eq!(lock.remaining(), Duration::from_secs(27));
    sleep(Duration::from_millis(23_900)).await;
    assert!(lock.is_held());
    let lost = lock.lost().await;
    assert_at(start, Duration::from_secs(24));
    assert_matches!(lost.cause, Cause::Expired { late_by } if late_by <= TIMER_PRECISION);
    let window = lock.stop_window(&lost);
    assert!(window <= Duration::from_secs(3) && window >= Duration::from_secs(3) - TIMER_PRECISION);
    assert!(!lock.is_held());
    // The key exists until the guard is dropped, because the work may still be running.
    assert_matches!(locks.try_acquire("a").await, Err(Error::Taken { .. }));
    drop(lock);
    assert!(locks.try_acquire("a").await.succeeded());
    assert_at(start, Duration::from_secs(24));
}

#[tokio::test(start_paused = true)]
async fn lost_lock_becomes_free_when_its_lease_expires() {
    let locks = tenure_tokio::memory();
    let start = Instant::now();
    let request = locks.lock("a").lease(LEASE).no_renew();
    let lock = request.acquire().await.unwrap();
    let second = locks.acquire("a").await.unwrap();
    let elapsed = start.elapsed();
    assert!(elapsed >= LEASE, "{elapsed:?}");
    assert!(elapsed < LEASE + Duration::from_millis(50), "{elapsed:?}");
    assert!(!lock.is_held() && second.is_held());
    // Dropping the lost lock does not affect the new one.
    drop(lock);
    assert_matches!(locks.try_acquire("a").await, Err(Error::Taken { .. }));
    assert!(second.release().await.unwrap().confirmed);
}

#[tokio::test(start_paused = true)]
async fn lock_ends_before_its_maximum_hold_time_is_over() {
    let locks = tenure_tokio::memory();
    let start = Instant::now();
    let max_hold = Duration::from_mins(5);
    let request = locks.lock("a").lease(LEASE).max_hold(max_hold);
    let lock = request.acquire().await.unwrap();
    let lost = lock.lost().await;
    assert_eq!(lost.cause, Cause::MaxHold);
    // The client reports the loss during the last lease. The stop window ends before the maximum
    // hold time.
    assert!(start.elapsed() > max_hold - LEASE && start.elapsed() < max_hold);
    assert!(start.elapsed() + lock.stop_window(&lost) <= max_hold);
    assert!(!lock.is_held());
    assert_matches!(lock.release().await, Err(ReleaseError::Lost(lost)) if lost.cause == Cause::MaxHold);
}

#[tokio::test(start_paused = true)]
async fn wait_times_out_exactly_at_its_limit() {
    let locks = tenure_tokio::memory();
    let _held = locks.acquire("a").await.unwrap();
    for wait in [
        Duration::from_millis(1),
        Duration::from_millis(40),
        Duration::from_secs(5),
        Duration::from_hours(1),
    ] {
        let start = Instant::now();
        let waited = locks.lock("a").wait(Wait::For(wait)).acquire().await;
        assert_matches!(waited, Err(Error::Taken { holder }) if holder.label.is_some());
        assert_at(start, wait);
    }
    let start = Instant::now();
    assert!(locks.try_acquire("a").await.holder().is_some());
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn waiters_get_the_lock_in_order_of_their_requests() {
    let locks = tenure_tokio::memory();
    let start = Instant::now();
    let order = Arc::new(Mutex::new(Vec::new()));
    let first = locks.acquire("a").await.unwrap();
    let mut waiters = Vec::new();
    for number in 1..=3_u64 {
        let (locks, order) = (locks.clone(), Arc::clone(&order));
        waiters.push(tokio::spawn(async move {
            let lock = locks.acquire("a").await.unwrap();
            order
                .lock()
                .unwrap()
                .push((number, start.elapsed().as_secs()));
            sleep(Duration::from_mins(1)).await;
            assert!(lock.is_held());
            lock.release().await.unwrap();
        }));
        // Each request enters the queue before the next one.
        tokio::task::yield_now().await;
    }
    sleep(Duration::from_mins(1)).await;
    first.release().await.unwrap();
    for waiter in waiters {
        waiter.await.unwrap();
    }
    assert_eq!(*order.lock().unwrap(), [(1, 60), (2, 120), (3, 180)]);
    assert_at(start, Duration::from_mins(4));
}

#[tokio::test(start_paused = true)]
async fn run_stops_the_work_at_the_time_of_the_loss() {
    let locks = tenure_tokio::memory();
    let start = Instant::now();
    let request = locks.lock("a").lease(LEASE).no_renew();
    let ran = request.run(|_| sleep(Duration::from_hours(1))).await;
    assert_matches!(ran, Err(RunError::Interrupted(_)));
    assert_at(start, Duration::from_secs(24));
}

#[tokio::test(start_paused = true)]
async fn run_returns_a_result_that_was_finished_after_the_loss() {
    let machine = SuspendableMachine::new();
    let work = async |held: Held| {
        // Work cannot be cancelled between two of its `await` points.
        machine.suspend(3600);
        (held.is_held(), "done")
    };
    let ran = machine.locks.lock("a").run(work).await;
    let Err(RunError::FinishedAfterLoss { result, lost }) = &ran else {
        panic!("{ran:?}");
    };
    assert_eq!(*result, (false, "done"));
    assert_matches!(lost.cause, Cause::Expired { .. });
    let error = ran.map_err(Error::from).unwrap_err();
    assert!(error.to_string().contains("the work finished"), "{error}");
    assert!(!error.is_retryable(), "it would do the work again");
}

/// A client on a machine that the test can suspend.
struct SuspendableMachine {
    locks: Locks,
    seconds: Arc<AtomicU64>,
    counts: Arc<EventCounts>,
}

#[derive(Default)]
struct EventCounts {
    lost: AtomicU64,
    renewed: AtomicU64,
}

impl Observer for EventCounts {
    fn event(&self, event: &Event<'_>) {
        match event {
            Event::Lost { .. } => self.lost.fetch_add(1, Ordering::Relaxed),
            Event::Renewed { .. } => self.renewed.fetch_add(1, Ordering::Relaxed),
            _ => 0,
        };
    }
}

impl SuspendableMachine {
    fn new() -> SuspendableMachine {
        let seconds = Arc::new(AtomicU64::new(7));
        let counts = Arc::new(EventCounts::default());
        let suspended_seconds = Arc::clone(&seconds);
        let runtime = TokioRuntime::with_suspended(move || {
            Duration::from_secs(suspended_seconds.load(Ordering::Relaxed))
        });
        let config = Config::in_memory()
            .observe(Arc::clone(&counts))
            .defaults_for_locks(LockOptions::new().lease(LEASE));
        let (locks, driver) = memory_with(runtime, &config).unwrap();
        tokio::spawn(driver);
        SuspendableMachine {
            locks,
            seconds,
            counts,
        }
    }

    fn suspend(&self, seconds: u64) {
        self.seconds.fetch_add(seconds, Ordering::Relaxed);
    }

    fn count(&self) -> (u64, u64) {
        (
            self.counts.lost.load(Ordering::Relaxed),
            self.counts.renewed.load(Ordering::Relaxed),
        )
    }
}

#[tokio::test(start_paused = true)]
async fn suspension_beyond_the_lease_ends_the_lock_at_once_and_is_reported_soon() {
    let machine = SuspendableMachine::new();
    let lock = machine.locks.acquire("a").await.unwrap();
    sleep(Duration::from_secs(100)).await;
    let (_, renewed) = machine.count();
    assert!(lock.is_held() && renewed > 10);

    machine.suspend(120);
    assert!(!lock.is_held());
    assert_eq!(lock.remaining(), Duration::ZERO);
    assert_matches!(lock.check(), Err(Error::Lost(_)));

    // No timer has fired in the meantime. The driver reads the clock every second while a lock is
    // held.
    let start = Instant::now();
    let lost = lock.lost().await;
    assert!(start.elapsed() <= Duration::from_secs(1) + TIMER_PRECISION);
    let Cause::Expired { late_by } = lost.cause else {
        panic!("{lost:?}");
    };
    // The client gives up a lock 20 s after its last renewal, which was at most 6 s before the
    // suspension.
    assert!(
        late_by >= Duration::from_secs(100)
            && late_by <= Duration::from_secs(107) + TIMER_PRECISION
    );
    assert!(lost.to_string().contains("it may have been paused"));
    assert_eq!(lock.stop_window(&lost), Duration::ZERO);
    assert_eq!(machine.count(), (1, renewed));

    // The client no longer renews the lock, and it does not report the loss again.
    sleep(Duration::from_mins(2)).await;
    assert_eq!(machine.count(), (1, renewed));
    assert!(!lock.is_held());
    assert_matches!(lock.release().await, Err(ReleaseError::Lost(again)) if again == lost);
    assert!(machine.locks.try_acquire("a").await.acquired().is_some());
}

#[tokio::test(start_paused = true)]
async fn short_suspension_does_not_lose_the_lock() {
    let machine = SuspendableMachine::new();
    let lock = machine.locks.acquire("a").await.unwrap();
    for _ in 0..10 {
        let (_, renewed) = machine.count();
        machine.suspend(12);
        assert!(lock.is_held());
        // The driver renews the lock when it next reads the clock, not when the timer would have
        // fired.
        sleep(Duration::from_secs(1) + TIMER_PRECISION).await;
        assert!(machine.count().1 > renewed);
        assert!(lock.is_held());
    }
    assert_eq!(machine.count().0, 0);
    assert!(lock.release().await.unwrap().confirmed);
}

#[tokio::test(start_paused = true)]
async fn waiter_gets_a_lock_that_expired_during_a_suspension() {
    let machine = SuspendableMachine::new();
    let lost = machine.locks.acquire("a").await.unwrap();
    let waiter = tokio::spawn(machine.locks.lock("a").acquire());
    tokio::task::yield_now().await;
    machine.suspend(120);
    let second = timeout(Duration::from_secs(2), waiter).await.unwrap();
    let second = second.unwrap().unwrap();
    assert!(second.is_held() && !lost.is_held());
    drop(lost);
    assert!(second.release().await.unwrap().confirmed);
}

#[tokio::test(start_paused = true)]
async fn suspension_of_an_idle_client_does_not_count_against_its_next_request() {
    let machine = SuspendableMachine::new();
    sleep(Duration::from_secs(1)).await;
    machine.suspend(120);
    let lock = machine.locks.acquire("a").await.unwrap();
    assert_eq!(lock.remaining(), Duration::from_secs(27));
}

#[tokio::test(start_paused = true)]
async fn drain_reports_a_loss_that_the_work_sees_before_the_driver() {
    let machine = SuspendableMachine::new();
    let mut draining = None;
    let ran = machine.locks.lock("a").run(|held| {
        draining = Some(machine.locks.drain(100 * LEASE));
        machine.suspend(120);
        assert!(!held.is_held());
        async {}
    });
    assert!(ran.await.is_err());
    assert!(!draining.unwrap().await.finished);
}

#[tokio::test(start_paused = true)]
async fn decrease_of_the_suspended_time_is_ignored() {
    let machine = SuspendableMachine::new();
    let lock = machine.locks.acquire("a").await.unwrap();
    let suspended_seconds = Arc::clone(&machine.seconds);
    let runtime = TokioRuntime::with_suspended(move || {
        Duration::from_secs(suspended_seconds.load(Ordering::Relaxed))
    });
    machine.suspend(5);
    let before = runtime.now();
    machine.seconds.store(0, Ordering::Relaxed);
    assert!(runtime.now() >= before);
    assert!(lock.is_held());
    sleep(Duration::from_mins(2)).await;
    assert!(lock.is_held());
}

#[tokio::test(start_paused = true)]
async fn daily_job_runs_on_seven_days_of_seven() {
    let from_url = tenure_tokio::connect("memory:").await.unwrap();
    for locks in [from_url, tenure_tokio::memory()] {
        for day in 0..7_u64 {
            let work = async |_| Ok::<_, Error>(day);
            let once = locks.once("report", Period::days(1), work).await.unwrap();
            assert_eq!(once.value, day);
            sleep(Duration::from_hours(24)).await;
        }
    }
}
