//! Work that asks for the lock that it holds.

use std::assert_matches;
use std::time::Duration;

use tenure_client::{Error, LockOptions};
use tokio::time::timeout;

const HOUR: Duration = Duration::from_hours(1);

fn is_refused<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(error @ Error::Misconfigured(_)) if error.to_string().contains("itself"))
}

#[tokio::test(start_paused = true)]
async fn endless_wait_for_the_own_lock_fails_at_once() {
    let locks = tenure_tokio::memory();
    let new = LockOptions::new;
    for (outer, inner, must_fail) in [
        (new(), new(), true),
        (new().shared(), new(), true),
        (new(), new().limit(2), true),
        (new().shared(), new().shared(), false),
        (new().limit(2), new().limit(2), false),
    ] {
        let inner = locks.lock("a").options(inner);
        let work = locks.lock("a").options(outer).run(|_| inner.acquire());
        let result = timeout(HOUR, work).await.unwrap().unwrap();
        assert_eq!(
            (is_refused(&result), result.is_ok()),
            (must_fail, !must_fail)
        );
    }

    let nested = async |_| locks.lock("x").run(|_| locks.acquire_all(["c", "y"])).await;
    let work = locks.lock_all(["c", "a", "b"]).run(nested);
    assert!(is_refused(
        &timeout(HOUR, work).await.unwrap().unwrap().unwrap()
    ));
}

#[tokio::test(start_paused = true)]
async fn wait_that_can_end_is_not_refused() {
    let locks = tenure_tokio::memory();
    let limited = locks.lock("a").wait(HOUR);
    let result = locks.lock("a").run(|_| limited.acquire()).await.unwrap();
    assert_matches!(result, Err(Error::Taken { .. }));

    let other_client = tenure_tokio::memory();
    let result = locks.lock("a").run(|_| other_client.acquire("a")).await;
    assert!(result.unwrap().is_ok());

    let mut successor = None;
    let work = async |_| {
        successor = Some(tokio::spawn(locks.acquire("a")));
        tokio::time::sleep(HOUR).await;
    };
    locks.lock("a").run(work).await.unwrap();
    assert!(successor.unwrap().await.unwrap().is_ok());
}
