//! Tests of work under a lock, with tokio's paused time: its errors, its time limit, its threads,
//! and a drain.

use std::assert_matches;
use std::future::pending;
use std::time::Duration;

use tenure_client::{Cause, Error, Locks, RunError};
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_hours(1);

async fn is_taken(locks: &Locks, name: &str) -> bool {
    locks.inspect(name).await.unwrap().is_some()
}

#[tokio::test(start_paused = true)]
async fn time_limit_counts_from_the_grant_and_leaves_time_to_stop() {
    let locks = tenure_tokio::memory();
    for limit in [SECOND / 100, 10 * SECOND, 30 * SECOND, HOUR] {
        locks.acquire("a").await.unwrap().abandon();
        let lock = locks.lock("a").time_limit(limit).acquire().await.unwrap();
        let began = Instant::now();
        let lost = lock.lost().await;
        assert_eq!(lost.cause, Cause::TimeLimit);
        assert!((limit..limit + SECOND / 100).contains(&began.elapsed()));
        assert!(!lock.is_held() && lock.stop_window(&lost) >= 20 * SECOND);
        sleep(lock.stop_window(&lost)).await;
        assert!(is_taken(&locks, "a").await);
    }
}

#[tokio::test(start_paused = true)]
async fn time_limit_of_several_locks_begins_when_all_are_held() {
    let locks = tenure_tokio::memory();
    locks
        .lock("b")
        .lease(5 * SECOND)
        .acquire()
        .await
        .unwrap()
        .abandon();
    let request = locks.lock_all(["a", "b"]).time_limit(10 * SECOND);
    let (both, began) = (request.acquire().await.unwrap(), Instant::now());
    assert_eq!(both.lost().await.1.cause, Cause::TimeLimit);
    assert_eq!(began.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn expiry_before_the_time_limit_is_reported_as_an_expiry() {
    let locks = tenure_tokio::memory();
    let request = locks.lock("a").no_renew().time_limit(HOUR);
    let lost = request.acquire().await.unwrap().lost().await;
    assert_matches!(lost.cause, Cause::Expired { .. }, "{lost}");
}

#[derive(Debug, PartialEq)]
enum OwnError {
    Declined,
    Lock(Error),
}

impl From<Error> for OwnError {
    fn from(error: Error) -> OwnError {
        OwnError::Lock(error)
    }
}

#[tokio::test(start_paused = true)]
async fn fallible_work_returns_its_own_errors_and_those_of_the_lock() {
    let locks = tenure_tokio::memory();
    let request = || {
        locks
            .lock("a")
            .options(tenure_client::LockOptions::new().wait(SECOND))
    };
    let pay = |result: Result<u32, OwnError>| async move |_| result;
    assert_eq!(request().run_fallible(pay(Ok(1))).await, Ok(1));
    assert_eq!(request().run_or_skip(pay(Ok(1))).await, Ok(Some(1)));
    assert_eq!(
        request().run_or_skip(pay(Err(OwnError::Declined))).await,
        Err(OwnError::Declined)
    );

    let _taken = locks.acquire("a").await.unwrap();
    let began = Instant::now();
    assert_eq!(request().run_or_skip(pay(Ok(1))).await, Ok(None));
    assert!(began.elapsed().is_zero());
    let refused = request().run_fallible(pay(Ok(1))).await;
    assert_matches!(refused, Err(OwnError::Lock(Error::Taken { .. })));
}

#[tokio::test(start_paused = true)]
async fn blocking_work_keeps_the_lock_after_its_caller_is_cancelled() {
    let locks = tenure_tokio::memory();
    let mut jobs = Vec::new();
    let run = locks.lock("a").run(async |held| {
        jobs.extend([(); 2].map(|()| held.keep_for(|held| held.is_held())));
        pending::<()>().await;
    });
    timeout(HOUR, run).await.unwrap_err();
    for job in jobs {
        sleep(HOUR).await;
        assert!(is_taken(&locks, "a").await);
        assert_eq!(std::thread::spawn(job).join().unwrap(), Ok(true));
    }
    assert!(!is_taken(&locks, "a").await);
}

#[tokio::test(start_paused = true)]
async fn release_waits_for_blocking_work_and_late_work_does_not_start() {
    let locks = tenure_tokio::memory();
    let lock = locks.acquire("a").await.unwrap();
    let (held, job) = (lock.held(), lock.keep_for(|_| ()));
    let release = tokio::spawn(lock.release());
    sleep(HOUR).await;
    assert!(!release.is_finished());
    drop(job);
    assert!(release.await.unwrap().unwrap().confirmed);
    assert_eq!(
        held.keep_for(|_| panic!("no lock"))(),
        Err::<(), _>(Error::NotHeld)
    );
}

#[tokio::test(start_paused = true)]
async fn leader_steps_down_at_once_but_its_lock_stays_with_its_blocking_work() {
    let locks = tenure_tokio::memory();
    let (sender, job) = tokio::sync::oneshot::channel();
    let leader = tokio::spawn(locks.lock("a").lead_once(pending::<()>(), |term| {
        drop(sender.send(term.keep_for(|_| ())));
        pending::<Result<(), Error>>()
    }));
    let job = job.await.unwrap();
    let drain = tokio::spawn(locks.drain(2 * HOUR));
    assert_eq!(leader.await.unwrap(), Ok(None));
    sleep(15 * SECOND).await;
    assert!(is_taken(&locks, "a").await && !drain.is_finished());
    assert_matches!(job(), Err(Error::Lost(_)));
    assert!(drain.await.unwrap().finished);
}

#[tokio::test(start_paused = true)]
async fn drain_cancels_the_work_that_is_not_done_at_its_limit() {
    let locks = tenure_tokio::memory();
    let [quick, slow] = [("a", HOUR / 2), ("b", 2 * HOUR)]
        .map(|(name, time)| tokio::spawn(locks.lock(name).run(move |_| sleep(time))));
    sleep(SECOND).await;
    let began = Instant::now();
    let drained = locks.drain(HOUR).await;
    assert_eq!(
        (drained.finished, drained.released, began.elapsed()),
        (false, true, HOUR)
    );
    assert_eq!(quick.await.unwrap(), Ok(()));
    assert_matches!(slow.await.unwrap(), Err(RunError::Interrupted(lost)) if lost.cause == Cause::Closed);
}

#[tokio::test(start_paused = true)]
async fn drain_reports_work_that_a_close_or_a_shorter_drain_cancels() {
    for is_drain in [false, true] {
        let locks = tenure_tokio::memory();
        let work = tokio::spawn(locks.lock("a").run(|_| pending::<()>()));
        sleep(SECOND).await;
        let drain = tokio::spawn(locks.drain(HOUR));
        sleep(SECOND).await;
        if is_drain {
            assert!(!locks.drain(SECOND).await.finished);
        } else {
            locks.close().await;
        }
        assert_matches!(work.await.unwrap(), Err(RunError::Interrupted(_)));
        assert!(!drain.await.unwrap().finished);
    }
}

#[tokio::test(start_paused = true)]
async fn leader_that_steps_down_counts_as_finished_although_the_client_closes_first() {
    let locks = tenure_tokio::memory();
    let request = locks.lock("a");
    tokio::spawn(request.lead_once(pending::<()>(), |_| pending::<Result<(), Error>>()));
    sleep(SECOND).await;
    let drain = locks.drain(HOUR);
    locks.close().await;
    assert!(drain.await.finished);
}

#[tokio::test(start_paused = true)]
async fn drain_reports_work_that_ends_at_its_own_time_limit() {
    let locks = tenure_tokio::memory();
    tokio::spawn(
        locks
            .lock("a")
            .time_limit(2 * SECOND)
            .run(|_| pending::<()>()),
    );
    sleep(SECOND).await;
    assert!(!locks.drain(HOUR).await.finished);
}

#[tokio::test(start_paused = true)]
async fn pause_beyond_the_lease_is_an_expiry_although_the_time_limit_came_first() {
    let lock = tenure_tokio::memory()
        .lock("a")
        .time_limit(SECOND)
        .acquire()
        .await
        .unwrap();
    tokio::time::advance(HOUR).await;
    assert_matches!(lock.lost().await.cause, Cause::Expired { .. });
}

#[tokio::test(start_paused = true)]
async fn error_after_a_loss_does_not_allow_a_second_run_with_at_most_once() {
    use tenure_client::internal::{Claim, Plan};
    use tenure_client::once::NoResult;

    let locks = tenure_tokio::memory();
    // These are the steps of a thread, which sees the loss and returns it.
    let mut plan = Plan::new(
        locks.lock("a").at_most_once().time_limit(SECOND),
        HOUR.into(),
    )
    .unwrap();
    let Ok(Claim::Granted(lock)) = plan.claim().await else {
        panic!("the lock is free")
    };
    let stopped = Err::<(), _>(Error::Lost(lock.lost().await));
    plan.conclude(lock, stopped).await.unwrap_err();
    let again = locks.once("a", HOUR, async |_| Ok::<_, Error>(())).await;
    assert_eq!(again, Err(Error::NoResult(NoResult::Interrupted)));
}
