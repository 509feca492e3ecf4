//! Tests of lock sets with tokio's paused time.

use std::assert_matches;
use std::time::Duration;

use tenure_client::{Cause, Error, Locks, ReleaseError, Wait};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

async fn is_free(locks: &Locks, name: &str) -> bool {
    locks.inspect(name).await.unwrap().is_none()
}

#[tokio::test(start_paused = true)]
async fn overlapping_lock_sets_never_deadlock() {
    let locks = tenure_tokio::memory();
    let clients = (0..8_usize).map(|client| {
        let locks = locks.clone();
        tokio::spawn(async move {
            for round in 0..200 {
                // Each client requests three of five names, in a different order.
                let first = client + round;
                let names =
                    [first, first * 2 + 1, first * 3 + client].map(|name| format!("{}", name % 5));
                let request = locks.lock_all(&names).wait(SECOND * 60);
                let held = request.acquire().await.unwrap();
                assert!(names.iter().all(|name| held.get(name).is_some()));
                sleep(Duration::from_millis(1)).await;
                held.check().unwrap();
                held.release().await.unwrap();
            }
        })
    });
    for client in clients.collect::<Vec<_>>() {
        client.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn lock_set_acquires_all_locks_or_none() {
    let locks = tenure_tokio::memory();
    let lock = locks.acquire("c").await.unwrap();
    let request = locks.lock_all(["c", "a", "b", "a"]);
    assert_matches!(
        request.clone().try_acquire().await,
        Err(Error::Taken { .. })
    );
    assert!(is_free(&locks, "a").await && is_free(&locks, "b").await);

    // The set was not acquired, so the minimum hold time does not keep any lock taken.
    let with_min_hold = request.clone().min_hold(SECOND * 100);
    assert_matches!(with_min_hold.try_acquire().await, Err(Error::Taken { .. }));
    assert!(is_free(&locks, "a").await && is_free(&locks, "b").await);

    // The maximum wait applies to the whole set, not to each lock.
    let started_at = Instant::now();
    let waiting = request.clone().wait(SECOND).acquire().await;
    assert_matches!(waiting, Err(Error::Taken { .. }));
    assert!(started_at.elapsed() < SECOND * 11 / 10);
    assert!(is_free(&locks, "a").await && is_free(&locks, "b").await);

    // Dropping the future releases the locks that it has acquired so far.
    let waiting = tokio::spawn(request.clone().acquire());
    sleep(SECOND).await;
    assert!(!is_free(&locks, "b").await);
    waiting.abort();
    sleep(SECOND).await;
    assert!(is_free(&locks, "a").await && is_free(&locks, "b").await);

    lock.release().await.unwrap();
    let held = request.wait(Wait::Now).acquire().await.unwrap();
    let names: Vec<&[u8]> = held.locks().iter().map(|lock| lock.name()).collect();
    assert_eq!(names, [b"a", b"b", b"c"]);
}

#[tokio::test(start_paused = true)]
async fn lock_set_reports_the_first_loss_and_keeps_the_other_locks() {
    let locks = tenure_tokio::memory();
    let held = locks.acquire_all(["a", "b", "c"]).await.unwrap();
    let lost = tokio::spawn(held.lost());
    locks.force_release("b").await.unwrap().unwrap();
    let (lost_lock, lost) = lost.await.unwrap();
    assert_eq!(
        (lost_lock.name(), &lost.cause),
        (b"b".as_slice(), &Cause::Forced)
    );
    assert!(!held.is_held());
    assert_eq!(held.check(), Err(Error::Lost(lost)));
    assert!(held.get("a").unwrap().is_held() && held.get("c").unwrap().is_held());
    assert_matches!(held.release().await, Err(ReleaseError::Lost(_)));
    assert!(is_free(&locks, "a").await && is_free(&locks, "c").await);
}

#[tokio::test(start_paused = true)]
async fn lock_lost_while_waiting_for_the_rest_of_the_set_is_acquired_again() {
    let locks = tenure_tokio::memory();
    let last = locks.acquire("b").await.unwrap();
    let waiting = tokio::spawn(locks.lock_all(["a", "b"]).acquire());
    sleep(SECOND).await;
    locks.force_release("a").await.unwrap().unwrap();
    sleep(SECOND).await;
    last.release().await.unwrap();
    let held = waiting.await.unwrap().unwrap();
    assert!(held.is_held());
    assert!(!is_free(&locks, "a").await);
}

#[tokio::test(start_paused = true)]
async fn work_under_several_locks_is_cancelled_if_any_is_lost() {
    let locks = tenure_tokio::memory();
    let count = locks.lock_all(["b", "a"]).run(async |held| {
        assert!(held.iter().map(|it| it.name()).eq([b"a", b"b"]));
        let rival = locks.lock_all(["b", "c"]);
        let skipped = rival.run_or_skip(async |_| Ok::<_, Error>(())).await;
        assert_eq!(skipped, Ok(None));
        held.len()
    });
    assert_eq!(count.await, Ok(2));
    for name in ["a", "b"] {
        let locks = locks.clone();
        let ended = tokio::spawn(locks.lock_all(["a", "b"]).run(async move |_| {
            locks.force_release(name).await.unwrap();
            std::future::pending::<()>().await
        }));
        let ended = ended.await.unwrap();
        assert_matches!(ended, Err(tenure_client::RunError::Interrupted(_)));
    }
    assert!(is_free(&locks, "a").await && is_free(&locks, "b").await);
    let none = locks.lock_all([""; 0]).run(async |held| held.len());
    assert_eq!(none.await, Ok(0));
}
