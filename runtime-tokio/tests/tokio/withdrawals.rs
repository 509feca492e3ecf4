//! Tests of grants whose callers do not come, in virtual time. A future that is not polled stands
//! for a caller that hangs.

use std::assert_matches;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tenure_client::runtime::{Endpoint, Runtime, Tick, memory_with};
use tenure_client::{Config, Error, Event, Locks, Observer};
use tenure_tokio::{TokioRuntime, TokioStream, TokioTimer, memory_config};
use tokio::time::sleep;

/// The default lease. A free lock first waits two thirds of it for its caller.
const LEASE: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_hours(1);

/// A runtime whose driver outlasts its callers, as with `into_async`.
struct Detached(TokioRuntime);

impl Runtime for Detached {
    type Stream = TokioStream;
    type Timer = TokioTimer;

    fn dial(
        &self,
        endpoint: &Endpoint,
    ) -> impl Future<Output = io::Result<TokioStream>> + Send + 'static {
        self.0.dial(endpoint)
    }

    fn timer(&self) -> TokioTimer {
        self.0.timer()
    }

    fn now(&self) -> Tick {
        self.0.now()
    }

    fn entropy(&self, bytes: &mut [u8]) -> io::Result<()> {
        self.0.entropy(bytes)
    }

    fn driver_is_detached(&self) -> bool {
        true
    }
}

/// Counts the events that a withdrawal causes, and the one that it must not cause.
#[derive(Default)]
struct Ends {
    dropped: AtomicUsize,
    lost: AtomicUsize,
}

impl Observer for Ends {
    fn event(&self, event: &Event<'_>) {
        match event {
            Event::Dropped { .. } => self.dropped.fetch_add(1, Relaxed),
            Event::Lost { .. } => self.lost.fetch_add(1, Relaxed),
            _ => 0,
        };
    }
}

fn detached() -> (Locks, Arc<Ends>) {
    let ends = Arc::new(Ends::default());
    let config = Config::in_memory().observe(Arc::clone(&ends));
    let runtime = Detached(TokioRuntime::with_suspended(|| Duration::ZERO));
    let (locks, driver) = memory_with(runtime, &config).unwrap();
    tokio::spawn(driver);
    (locks, ends)
}

fn poll_once<F: Future>(future: &mut Pin<Box<F>>) -> Poll<F::Output> {
    future
        .as_mut()
        .poll(&mut Context::from_waker(Waker::noop()))
}

/// Starts a request that has to wait.
fn start<F: Future>(request: F) -> Pin<Box<F>> {
    let mut request = Box::pin(request);
    assert!(poll_once(&mut request).is_pending());
    request
}

#[tokio::test(start_paused = true)]
async fn rule_s6_grant_of_a_hung_caller_is_withdrawn_and_its_next_poll_asks_again() {
    let (locks, ends) = detached();
    let holder = locks.acquire("a").await.unwrap();
    let mut standby = start(locks.acquire("a"));
    holder.release().await.unwrap();

    sleep(SECOND / 2).await;
    assert!(locks.try_acquire("a").await.is_err());
    sleep(SECOND / 2).await;
    let rival = locks.try_acquire("a").await.unwrap();
    assert!(poll_once(&mut standby).is_pending());
    assert_eq!(
        (ends.dropped.load(Relaxed), ends.lost.load(Relaxed)),
        (1, 0)
    );

    rival.release().await.unwrap();
    assert!(standby.await.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn other_hung_requests_for_the_name_do_not_take_the_lock_in_turn() {
    let (locks, _) = detached();
    let holder = locks.acquire("a").await.unwrap();
    let standbys = [(); 5].map(|()| start(locks.acquire("a")));
    let healthy = tokio::spawn(locks.acquire("a"));
    sleep(LEASE).await;
    holder.release().await.unwrap();

    sleep(LEASE + LEASE / 10).await;
    assert!(healthy.is_finished());
    drop(healthy.await.unwrap().unwrap());
    for standby in standbys {
        assert!(standby.await.unwrap().is_held());
    }
}

#[tokio::test(start_paused = true)]
async fn slow_caller_gets_its_lock_because_the_limit_doubles() {
    let (locks, _) = detached();
    let mut holder = locks.acquire("a").await.unwrap();
    let mut slow = start(locks.acquire("a"));
    // The limits are 0.8, 40, 80 and 160 s.
    for _ in 0..3 {
        holder.release().await.unwrap();
        sleep(4 * LEASE).await;
        holder = locks.try_acquire("a").await.unwrap();
        assert!(poll_once(&mut slow).is_pending());
    }
    holder.release().await.unwrap();
    sleep(4 * LEASE).await;
    assert!(locks.try_acquire("a").await.is_err());
    assert!(slow.await.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn withdrawal_does_not_prolong_the_wait() {
    let (locks, _) = detached();
    let holder = locks.acquire("a").await.unwrap();
    let began = tokio::time::Instant::now();
    let standby = start(locks.lock("a").wait(10 * LEASE).acquire());
    sleep(3 * LEASE).await;
    holder.release().await.unwrap();
    sleep(2 * LEASE).await;

    let _rival = locks.try_acquire("a").await.unwrap();
    assert_matches!(standby.await, Err(Error::Taken { .. }));
    assert_eq!(began.elapsed().as_secs(), 10 * LEASE.as_secs());
}

#[tokio::test(start_paused = true)]
async fn rule_s6_hung_caller_keeps_no_lock_of_an_incomplete_set() {
    let (locks, ends) = detached();
    let holder = locks.acquire("b").await.unwrap();
    let mut set = start(locks.acquire_all(["a", "b"]));
    assert!(locks.try_acquire("a").await.is_err());

    sleep(2 * LEASE).await;
    let rival = locks.try_acquire("a").await.unwrap();
    holder.release().await.unwrap();
    assert!(poll_once(&mut set).is_pending());
    // The set waits for its first lock again, and so must not keep a later one.
    let _ = locks.try_acquire("b").await.unwrap().release().await;

    rival.release().await.unwrap();
    assert!(set.await.unwrap().is_held());
    assert_eq!(ends.lost.load(Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn slow_caller_keeps_the_locks_of_its_set_because_the_limit_doubles() {
    let (locks, ends) = detached();
    let _holder = locks.acquire("b").await.unwrap();
    let mut set = start(locks.acquire_all(["a", "b"]));
    for _ in 0..10 {
        sleep(4 * LEASE).await;
        assert!(poll_once(&mut set).is_pending());
    }
    assert_eq!(ends.dropped.load(Relaxed), 3);
}

#[tokio::test(start_paused = true)]
async fn callers_that_run_keep_their_guards_and_their_sets() {
    let (locks, ends) = detached();
    let holder = locks.acquire("b").await.unwrap();
    let complete = locks.acquire_all(["x", "y"]).await.unwrap();
    let waiting = tokio::spawn(locks.lock_all(["a", "b"]).acquire());
    sleep(HOUR).await;

    assert!(holder.is_held() && complete.is_held());
    assert_eq!(ends.dropped.load(Relaxed), 0);
    holder.release().await.unwrap();
    assert!(waiting.await.unwrap().unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn healthy_runtime_withdraws_nothing() {
    let ends = Arc::new(Ends::default());
    let locks = memory_config(&Config::in_memory().observe(Arc::clone(&ends))).unwrap();
    let holder = locks.acquire("b").await.unwrap();
    let _other = locks.acquire("d").await.unwrap();
    let _unpolled = start(locks.acquire("b"));
    let _unpolled_set = start(locks.acquire_all(["c", "d"]));
    holder.release().await.unwrap();

    sleep(HOUR).await;
    assert_eq!(ends.dropped.load(Relaxed), 0);
}
