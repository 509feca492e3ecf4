//! An example to copy: how to test code that uses locks, with tokio's paused time and the store in
//! memory. Such a test needs no server and takes no time.
//!
//! `sleep` executes every renewal on the way. `advance` skips them, as if the process had been
//! paused.

use std::assert_matches;
use std::time::Duration;

use tenure_client::{Error, Locks};

const HOUR: Duration = Duration::from_hours(1);

/// The code under test.
async fn nightly(locks: &Locks) -> Result<&'static str, Error> {
    let lock = match locks.try_acquire("nightly").await {
        Err(Error::Taken { .. }) => return Ok("somebody else does it"),
        attempt => attempt?,
    };
    tokio::time::sleep(5 * HOUR).await;
    lock.check()?;
    lock.release().await?;
    Ok("done")
}

#[tokio::test(start_paused = true)]
async fn paused_clock_lets_five_hours_pass_at_once() {
    let locks = tenure_tokio::memory();
    let (first, second) = tokio::join!(nightly(&locks), nightly(&locks));
    assert_eq!((first, second), (Ok("done"), Ok("somebody else does it")));
}

#[tokio::test(start_paused = true)]
async fn process_notices_a_pause_longer_than_its_lease() {
    let locks = tenure_tokio::memory();
    let lock = locks.acquire("nightly").await.unwrap();
    tokio::time::advance(HOUR).await;
    assert!(!lock.is_held());
    assert_matches!(lock.check(), Err(Error::Lost(_)));
}
