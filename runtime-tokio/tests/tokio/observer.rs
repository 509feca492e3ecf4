//! Tests of the events that an observer receives.

use std::assert_matches;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tenure_client::{Config, Event, LockContext, Locks, ObservedLock, Observer};
use tenure_tokio::memory_config;

/// Records how each request ended. To recognize a request, it attaches a number to it.
#[derive(Default)]
struct Recorder(Mutex<Counts>);

#[derive(Debug, Default, PartialEq)]
struct Counts {
    started: usize,
    /// The final events of each request, in the order in which the requests started.
    ended: Vec<Vec<&'static str>>,
    delayed_renewals: usize,
}

struct RequestNumber(usize);

impl Observer for Recorder {
    fn event(&self, event: &Event<'_>) {
        let mut counts = self.0.lock().unwrap();
        let outcome = match event {
            Event::Acquired { .. } => "acquired",
            Event::HeldByOther { .. } => "held",
            Event::Failed { .. } => "failed",
            Event::Cancelled { .. } => "cancelled",
            Event::Released { .. } => "released",
            Event::Dropped { .. } => "dropped",
            Event::Abandoned { .. } => "abandoned",
            Event::Lost { .. } => "lost",
            Event::Renewed {
                delay, interval, ..
            } => {
                counts.delayed_renewals += usize::from(delay > interval);
                return;
            }
            _ => return,
        };
        let lock = event.lock().expect("all of these are about a lock");
        assert_eq!(lock.metric_name(), Some("kind"));
        assert_eq!(lock.store(), "memory");
        let RequestNumber(number) = lock.context().expect("it was attached");
        counts.ended[*number].push(outcome);
    }

    fn request_started(&self, _: &ObservedLock<'_>) -> Option<LockContext> {
        let mut counts = self.0.lock().unwrap();
        counts.started += 1;
        counts.ended.push(Vec::new());
        Some(Arc::new(RequestNumber(counts.started - 1)))
    }
}

#[tokio::test(start_paused = true)]
async fn every_request_and_every_lock_has_exactly_one_end_event() {
    let recorder = Arc::new(Recorder::default());
    // A second observer changes nothing.
    let config = Config::in_memory()
        .observe(Arc::clone(&recorder))
        .observe(Arc::new(Recorder::default()));
    let locks = memory_config(&config).unwrap();
    let request = |name: &str| locks.lock(name).metric_name("kind");

    let held = request("a").acquire().await.unwrap();
    request("a").try_acquire().await.unwrap_err();
    let limit = Duration::from_millis(10);
    request("a").wait(limit).acquire().await.unwrap_err();
    tokio::time::timeout(limit, request("a").acquire())
        .await
        .unwrap_err();
    let too_short = Duration::from_millis(1);
    request("a").lease(too_short).acquire().await.unwrap_err();
    held.release().await.unwrap();
    request("a").acquire().await.unwrap().abandon();
    drop(request("b").acquire().await.unwrap());
    let lost = request("c").acquire().await.unwrap();
    tokio::time::sleep(Duration::from_mins(1)).await;
    locks.force_release("c").await.unwrap();
    lost.lost().await;
    drop(lost);
    locks.close().await;
    request("d").acquire().await.unwrap_err();

    let counts = recorder.0.lock().unwrap();
    let expected: [&[&str]; 9] = [
        &["acquired", "released"],
        &["held"],
        &["failed"],
        &["cancelled"],
        &["failed"],
        &["acquired", "abandoned"],
        &["acquired", "dropped"],
        &["acquired", "lost"],
        &["failed"],
    ];
    assert_eq!(counts.ended, expected);
    assert_eq!(counts.delayed_renewals, 0);
}

/// Causes a new event whenever it receives one, until `remaining` is zero.
struct EventFlood {
    locks: OnceLock<Locks>,
    remaining: AtomicUsize,
}

impl Observer for EventFlood {
    fn event(&self, event: &Event<'_>) {
        if matches!(event, Event::HeldByOther { .. })
            && self.remaining.fetch_sub(1, Ordering::Relaxed) > 1
        {
            let attempt = pin!(self.locks.get().unwrap().try_acquire("a"));
            let _ = attempt.poll(&mut Context::from_waker(Waker::noop()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn flood_of_events_does_not_trap_the_thread_that_delivers_them() {
    let flood = Arc::new(EventFlood {
        locks: OnceLock::new(),
        remaining: AtomicUsize::new(10_000),
    });
    let locks = memory_config(&Config::in_memory().observe(Arc::clone(&flood))).unwrap();
    flood.locks.set(locks.clone()).unwrap();
    let _held = locks.acquire("a").await.unwrap();
    locks.try_acquire("a").await.unwrap_err();
    assert!(flood.remaining.load(Ordering::Relaxed) > 9_000);
    // The driver delivers the other events.
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(flood.remaining.load(Ordering::Relaxed), 0);
}

/// A woken task can end the process before the thread that woke it continues. So the task must be
/// able to deliver the events itself.
#[tokio::test(start_paused = true)]
async fn woken_task_delivers_the_queued_events() {
    /// Acts like a task that runs at once on another thread.
    struct Task(Locks, Arc<Recorder>, OnceLock<Vec<Vec<&'static str>>>);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            let Task(locks, recorder, seen) = &*self;
            let request = pin!(locks.lock("b").metric_name("kind").acquire());
            let lock = request.poll(&mut Context::from_waker(Waker::noop()));
            assert_matches!(lock, Poll::Ready(Ok(_)));
            seen.set(recorder.0.lock().unwrap().ended.clone()).unwrap();
        }
    }

    let recorder = Arc::new(Recorder::default());
    let locks = memory_config(&Config::in_memory().observe(Arc::clone(&recorder))).unwrap();
    let request = || locks.lock("a").metric_name("kind").acquire();
    let held = request().await.unwrap();
    let task = Arc::new(Task(locks.clone(), recorder, OnceLock::new()));
    let waker = Waker::from(Arc::clone(&task));
    let waiting = pin!(request());
    assert!(waiting.poll(&mut Context::from_waker(&waker)).is_pending());
    drop(held);
    let expected = [&["acquired", "dropped"][..], &["acquired"], &["acquired"]];
    assert_eq!(task.2.get().unwrap(), &expected);
}
