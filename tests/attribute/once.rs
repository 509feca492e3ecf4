//! The attribute `#[once]`.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tenure::blocking::BlockingLocks;
use tenure::once::{NoResult, Value};
use tenure::{Error, Locks, once};
use tokio::time::{sleep, timeout};

struct Shop {
    locks: Locks,
    charges: AtomicU32,
}

impl Shop {
    #[once("order:{id}:pay", keep = "30d", locks = self.locks, held = lock)]
    async fn pay(&self, id: u64, amount: &str) -> anyhow::Result<String> {
        lock.check()?;
        let amount: u32 = amount.parse()?;
        self.charges.fetch_add(1, Ordering::Relaxed);
        Ok(format!("{id}: {amount}"))
    }
}

#[tokio::test]
async fn spawned_method_runs_once_for_each_name_and_again_after_an_error() {
    let shop = Shop {
        locks: tenure::memory(),
        charges: AtomicU32::new(0),
    };
    let payments = tokio::spawn(async move {
        assert!(shop.pay(1, "much").await.is_err());
        for (id, amount, receipt) in [(1, "5", "1: 5"), (1, "6", "1: 5"), (2, "7", "2: 7")] {
            assert_eq!(shop.pay(id, amount).await.unwrap(), receipt);
        }
        shop.charges.into_inner()
    });
    assert_eq!(payments.await.unwrap(), 2);
}

#[once("mail", keep = Duration::from_secs(60), locks = locks, at_most_once)]
fn send<T: Value>(locks: &BlockingLocks, work: impl FnOnce() -> T) -> Result<T, Error> {
    Ok(work())
}

#[test]
fn blocking_function_that_panics_does_not_run_again_with_at_most_once() {
    let locks = tenure::blocking::memory();
    std::thread::scope(|scope| {
        scope
            .spawn(|| send::<()>(&locks, || panic!("half sent")))
            .join()
            .unwrap_err()
    });
    assert_eq!(
        send(&locks, || 1),
        Err(Error::NoResult(NoResult::Interrupted))
    );
    assert!(locks.forget("mail").unwrap());
    assert_eq!((send(&locks, || 2), send(&locks, || 3)), (Ok(2), Ok(2)));
}

#[once("webhook:{event}", keep = "30d", locks = locks, spawn_with = tokio::spawn)]
async fn webhook(locks: &Locks, event: u64, charges: &'static AtomicU32) -> Result<u32, Error> {
    assert_ne!(event, 0, "on purpose");
    let number = charges.fetch_add(1, Ordering::Relaxed) + 1;
    sleep(Duration::from_secs(2)).await;
    Ok(number)
}

#[tokio::test(start_paused = true)]
async fn webhook_charges_once_although_its_sender_hangs_up() {
    static CHARGES: AtomicU32 = AtomicU32::new(0);
    let locks = tenure::memory();
    for _ in 0..3 {
        let call = webhook(&locks, 7, &CHARGES);
        assert!(timeout(Duration::from_millis(500), call).await.is_err());
    }
    assert_eq!(webhook(&locks, 7, &CHARGES).await, Ok(1));
    let caller = tokio::spawn(async move { webhook(&locks, 0, &CHARGES).await });
    assert!(caller.await.unwrap_err().is_panic());
}

#[test]
fn drain_admits_the_requests_of_blocking_work() {
    let locks = tenure::blocking::memory();
    let work = || {
        drop(locks.clone().into_async().drain(Duration::MAX));
        locks.acquire("second").is_ok()
    };
    assert_eq!(send(&locks, work), Ok(true));
    assert_eq!(locks.acquire("second").err(), Some(Error::Closed));
}
