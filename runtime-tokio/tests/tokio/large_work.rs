//! Large work must fit the stack of a worker, also in a debug build. Each copy of the work in a
//! future costs several copies on the stack, so these tests count them.

use std::hint::black_box;
use std::time::Duration;

use tenure_client::once::Period;
use tenure_client::{Error, Locks};
use tokio::sync::Notify;
use tokio::task::yield_now;

async fn work<const SIZE: usize>() -> Result<(), Error> {
    let buffer = [0_u8; SIZE];
    yield_now().await;
    black_box(&buffer);
    Ok(())
}

async fn with_lock(
    locks: &Locks,
    name: &str,
    work: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    locks.lock(name).run_fallible(|_| work).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn two_helpers_around_run_fallible_fit_the_stack() {
    const SIZE: usize = 4 * 1_024;
    let locks = tenure_tokio::memory();
    let task = tokio::spawn(async move {
        let nested = with_lock(&locks, "a", with_lock(&locks, "b", work::<SIZE>()));
        // Each helper stores its work four times.
        assert!(size_of_val(&nested) < 20 * SIZE, "{}", size_of_val(&nested));
        nested.await
    });
    assert_eq!(task.await.unwrap(), Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn schedule_stores_its_work_once() {
    const SIZE: usize = 64 * 1_024;
    static HAS_RUN: Notify = Notify::const_new();
    let locks = tenure_tokio::memory();
    let request = locks.lock("job");
    let task = tokio::spawn(async move {
        let schedule = request.schedule(Period::days(1), |_, _| async {
            HAS_RUN.notify_one();
            work::<SIZE>().await
        });
        let size = size_of_val(&schedule);
        assert!(size < 2 * SIZE, "{size}");
        schedule.await
    });
    let stop = async {
        HAS_RUN.notified().await;
        locks.drain(Duration::from_mins(1)).await;
        std::future::pending().await
    };
    let ended = tokio::select! { ended = task => ended, never = stop => never };
    assert_eq!(ended.unwrap(), Ok(()));
}
