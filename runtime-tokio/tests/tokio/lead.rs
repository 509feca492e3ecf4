//! Tests of leader election with tokio's paused time.

use std::assert_matches;
use std::future::pending;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::{Error, LockOptions, Locks};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

const HOUR: Duration = Duration::from_hours(1);

/// The events of a test, in order.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    fn add(&self, what: impl Into<String>) {
        self.0.lock().unwrap().push(what.into());
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

/// Logs the start and the end of a term, even if the term is cancelled.
struct Term(Log, &'static str);

impl Term {
    fn begin(log: &Log, who: &'static str) -> Term {
        log.add(format!("{who} begins"));
        Term(log.clone(), who)
    }
}

impl Drop for Term {
    fn drop(&mut self) {
        self.0.add(format!("{} ends", self.1));
    }
}

#[tokio::test(start_paused = true)]
async fn leader_that_lost_its_lock_stops_its_work_before_it_tries_to_lead_again() {
    let locks = tenure_tokio::memory();
    let log = Log::default();
    let lead = |who| {
        let (locks, log) = (locks.clone(), log.clone());
        tokio::spawn(async move {
            let request = locks.lock("scheduler");
            let led = request.lead(pending::<()>(), |_| {
                let term = Term::begin(&log, who);
                async move {
                    let _term = term;
                    pending::<Result<(), Error>>().await
                }
            });
            led.await
        })
    };
    let first = lead("a");
    sleep(HOUR).await;
    assert_eq!(log.take(), ["a begins"]);
    let second = lead("b");
    sleep(HOUR).await;
    assert_eq!(log.take(), [""; 0]);

    locks.force_release("scheduler").await.unwrap().unwrap();
    sleep(HOUR).await;
    let entries = log.take();
    assert!(entries.contains(&"a ends".to_owned()), "{entries:?}");
    assert_eq!(entries.len(), 2, "{entries:?}");

    // Either client may lead now. If both are aborted, exactly one term ends.
    first.abort();
    second.abort();
    sleep(HOUR).await;
    assert_eq!(log.take().len(), 1);
    assert!(locks.inspect("scheduler").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn next_leader_starts_when_the_work_returns_and_has_a_higher_fence() {
    let locks = tenure_tokio::memory();
    let has_started = Arc::new(Notify::new());
    let (first, started) = (locks.clone(), has_started.clone());
    let first = tokio::spawn(async move {
        let led = first.lock("scheduler").lead(pending::<()>(), async |term| {
            started.notify_one();
            sleep(HOUR).await;
            Ok::<_, Error>((term.fence(), Instant::now()))
        });
        led.await
    });
    has_started.notified().await;
    let request = locks.lock("scheduler");
    let led = request.lead(pending::<()>(), async |term| {
        Ok::<_, Error>((term.fence(), Instant::now()))
    });
    let (second, started_at) = led.await.unwrap().unwrap();
    let (first, ended) = first.await.unwrap().unwrap().unwrap();
    assert!(second > first && first.is_some());
    assert_eq!(started_at, ended);
}

#[tokio::test(start_paused = true)]
async fn stop_signal_ends_the_wait_to_lead_but_not_the_work() {
    let locks = tenure_tokio::memory();
    let lock = locks.acquire("scheduler").await.unwrap();
    let started_at = Instant::now();
    let request = locks
        .clone()
        .with_defaults(LockOptions::new().wait(Duration::from_secs(1)))
        .lock("scheduler");
    let led = request.lead(sleep(HOUR), async |_| panic!("somebody else leads"));
    assert_eq!(led.await, Ok::<Option<()>, Error>(None));
    assert!(
        started_at.elapsed() >= HOUR,
        "it waits however long it takes"
    );
    lock.release().await.unwrap();

    let led = locks.lock("scheduler").lead(sleep(HOUR), async |term| {
        sleep(HOUR * 2).await;
        Ok::<_, Error>(term.is_held())
    });
    assert_eq!(led.await, Ok(Some(true)));
}

#[tokio::test(start_paused = true)]
async fn lead_returns_permanent_errors() {
    let locks = tenure_tokio::memory();
    let led = locks.lock("").lead(pending::<()>(), async |_| Ok(()));
    assert_matches!(led.await, Err(Error::Misconfigured(_)));
    let led = locks.lock("a").lead(pending::<()>(), async |_| {
        Ok(locks.close_within(HOUR).await)
    });
    assert_eq!(led.await, Err(Error::Closed));
}

/// Leaders lose their locks, time out, panic or are aborted. Two leaders never work at the same
/// time.
#[tokio::test(start_paused = true)]
async fn at_most_one_leader_works_despite_losses_shutdowns_and_panics() {
    let locks = tenure_tokio::memory();
    let work = Arc::<Work>::default();
    let lead = |locks: Locks, seed: u64| {
        let work = Arc::clone(&work);
        tokio::spawn(async move {
            // If the work takes longer, the leader loses its lock and the work is interrupted.
            let longest = Duration::from_millis(500);
            let request = locks.lock("scheduler").max_hold(longest);
            let led = request.lead(pending::<()>(), |term| {
                let working = Working::begin(&work);
                async move {
                    let _working = working;
                    let duration = term.fence().unwrap_or_default() * seed % 900;
                    sleep(Duration::from_millis(duration)).await;
                    assert!(!duration.is_multiple_of(7), "some work panics");
                    Ok::<_, Error>(())
                }
            });
            led.await
        })
    };
    for round in 0..2_000 {
        let leader = lead(locks.clone(), round * 2 + 1);
        match round % 3 {
            0 => drop(timeout(Duration::from_millis(round % 300), leader).await),
            1 => leader.abort(),
            _ => sleep(Duration::from_millis(round % 100)).await,
        }
    }
    assert!(work.terms.load(Ordering::SeqCst) > 100);
    assert_eq!(
        work.overlaps.load(Ordering::SeqCst),
        0,
        "two leaders at the same time"
    );
}

#[derive(Default)]
struct Work {
    leaders: AtomicU32,
    terms: AtomicU32,
    /// How often a leader began to work while another one was working.
    overlaps: AtomicU32,
}

/// A leader at work. Dropping the value ends the work.
struct Working(Arc<Work>);

impl Working {
    fn begin(work: &Arc<Work>) -> Working {
        let others = work.leaders.fetch_add(1, Ordering::SeqCst);
        work.overlaps.fetch_add(others, Ordering::SeqCst);
        work.terms.fetch_add(1, Ordering::SeqCst);
        Working(Arc::clone(work))
    }
}

impl Drop for Working {
    fn drop(&mut self) {
        self.0.leaders.fetch_sub(1, Ordering::SeqCst);
    }
}

#[tokio::test(start_paused = true)]
async fn leaders_step_down_and_candidates_give_up_when_the_client_drains() {
    let locks = tenure_tokio::memory();
    let request = || locks.lock("scheduler");
    let (never, work) = (pending::<()>, |_| pending::<Result<(), Error>>());
    let leader = tokio::spawn(locks.lock("other").lead_once(never(), work));
    let candidates = [(); 2].map(|()| tokio::spawn(request().lead(never(), work)));
    sleep(HOUR).await;
    let began = Instant::now();
    let drained = locks.drain(HOUR).await;
    assert!(drained.finished && drained.released && began.elapsed().is_zero());
    assert_eq!(leader.await.unwrap(), Ok(None));
    for candidate in candidates {
        assert_eq!(candidate.await.unwrap(), Ok(None));
    }
}

#[tokio::test(start_paused = true)]
async fn spawned_leaders_can_borrow_and_change_their_state() {
    struct Scheduler(Locks, u32);
    impl Scheduler {
        /// Loses its first two terms.
        async fn tick(&mut self, _: tenure_client::Held) -> Result<u32, Error> {
            self.1 += 1;
            if self.1 < 3 {
                self.0.force_release("scheduler").await.unwrap();
                pending::<()>().await;
            }
            Ok(self.1)
        }
    }
    let locks = tenure_tokio::memory();
    let mut scheduler = Scheduler(locks.clone(), 0);
    let task = tokio::spawn(async move {
        let (request, never) = (|| locks.lock("scheduler"), pending::<()>);
        let lost = request()
            .lead_once(never(), |term| scheduler.tick(term))
            .await;
        assert_matches!(lost, Err(Error::Lost(_)));
        let ticks = request()
            .lead_mut(never(), async move |term| scheduler.tick(term).await)
            .await;
        let name = String::from("web-1");
        (
            ticks,
            request()
                .lead_mut(never(), async move |_| Ok::<_, Error>(name.len()))
                .await,
        )
    });
    assert_eq!(task.await.unwrap(), (Ok(Some(3)), Ok(Some(5))));
}
