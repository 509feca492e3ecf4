//! Tests of shared locks and limits with tokio's paused time.
//!
//! Some resemble conformance scenarios. Mutants of the core name them, because this program is
//! built much faster.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tenure_client::{Lock, Request};
use tenure_support::Attempted;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

async fn try_acquire(request: Request) -> Option<Lock> {
    request.try_acquire().await.acquired()
}

#[tokio::test(start_paused = true)]
async fn waiting_writer_is_not_starved_by_readers() {
    let locks = tenure_tokio::memory();
    let readers = (0..8).map(|reader| {
        let locks = locks.clone();
        tokio::spawn(async move {
            loop {
                let lock = locks.lock("a").shared().acquire().await.unwrap();
                sleep(Duration::from_millis(10 + reader)).await;
                drop(lock);
            }
        })
    });
    let readers: Vec<_> = readers.collect();
    for _ in 0..50 {
        let writer = timeout(SECOND / 10, locks.acquire("a")).await;
        writer
            .expect("it starves")
            .unwrap()
            .release()
            .await
            .unwrap();
    }
    readers.iter().for_each(|reader| reader.abort());
}

#[tokio::test(start_paused = true)]
async fn rule_s20_lowest_permit_limit_of_all_holders_applies() {
    let locks = tenure_tokio::memory();
    let with_limit = |count| locks.lock("a").limit(count);
    let three = with_limit(3).acquire().await.unwrap();
    let five = with_limit(5).acquire().await.unwrap();
    let other = with_limit(5).acquire().await.unwrap();
    assert!(try_acquire(with_limit(5)).await.is_none());
    assert!(try_acquire(locks.lock("a").shared()).await.is_none());
    drop(three);
    let more = [
        try_acquire(with_limit(5)).await,
        try_acquire(with_limit(5)).await,
        try_acquire(with_limit(5)).await,
    ];
    assert!(more.iter().all(Option::is_some));
    assert!(try_acquire(with_limit(5)).await.is_none());
    drop((five, other, more));
}

#[tokio::test(start_paused = true)]
async fn rule_s20_number_of_holders_never_exceeds_the_permit_limit() {
    let locks = tenure_tokio::memory();
    let working = std::sync::Arc::new(AtomicU32::new(0));
    let workers = (0..20_u64).map(|worker| {
        let (locks, working) = (locks.clone(), working.clone());
        tokio::spawn(async move {
            let mut max_workers = 0;
            for round in 0..50 {
                let lock = locks.lock("a").limit(3).acquire().await.unwrap();
                max_workers = max_workers.max(working.fetch_add(1, Ordering::SeqCst) + 1);
                sleep(Duration::from_millis((worker * round) % 7)).await;
                working.fetch_sub(1, Ordering::SeqCst);
                lock.release().await.unwrap();
            }
            max_workers
        })
    });
    let mut max_workers = 0;
    for worker in workers.collect::<Vec<_>>() {
        max_workers = max_workers.max(worker.await.unwrap());
    }
    assert_eq!(max_workers, 3);
}

#[tokio::test(start_paused = true)]
async fn holders_of_a_shared_lock_have_the_same_fence() {
    let locks = tenure_tokio::memory();
    let read = || locks.lock("a").shared().fenced().acquire();
    let before = locks.lock("a").fenced().acquire().await.unwrap();
    let first = before.fence();
    before.release().await.unwrap();
    let (one, other) = (read().await.unwrap(), read().await.unwrap());
    assert_eq!(one.fence(), other.fence());
    assert!(one.fence() > first);
    one.renew_now().await.unwrap();
    drop(other);
    let other = read().await.unwrap();
    assert_eq!(one.fence(), other.fence());
    drop((one, other));
    let after = locks.lock("a").fenced().acquire().await.unwrap();
    let mut fences = locks.lock("a").shared().fenced();
    drop(after);
    fences = fences.lease(SECOND * 10);
    assert!(fences.acquire().await.unwrap().fence() > first);
}

#[tokio::test(start_paused = true)]
async fn rule_s20_abandoned_permit_is_free_when_its_lease_ends() {
    let locks = tenure_tokio::memory();
    let permit = || locks.lock("a").limit(2);
    let _stays = permit().acquire().await.unwrap();
    permit().lease(SECOND).acquire().await.unwrap().abandon();
    sleep(SECOND * 99 / 100).await;
    assert!(try_acquire(permit()).await.is_none());
    sleep(SECOND * 2 / 100).await;
    assert!(try_acquire(permit()).await.is_some());
}
