//! The attribute `#[once]`.

use std::assert_matches;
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

#[once("mail", keep = Duration::from_mins(1), locks = locks, at_most_once)]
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

#[once("event:{shop}:{id}", keep = "1d", locks = locks)]
async fn event(locks: &Locks, shop: &str, id: &str, runs: &AtomicU32) -> Result<u32, Error> {
    Ok(runs.fetch_add(1, Ordering::Relaxed))
}

#[once("event:{id}", keep = "1d", locks = locks, spawn_with = tokio::spawn)]
async fn spawned_event(locks: &Locks, id: String) -> Result<(), Error> {
    Ok(())
}

#[once("event:{id}", keep = "1d", locks = locks)]
fn future_event(locks: &Locks, id: String) -> impl Future<Output = Result<(), Error>> + Send {
    std::future::ready(Ok(()))
}

#[once("event:{id}", keep = "1d", locks = locks)]
fn blocking_event(locks: &BlockingLocks, id: &str) -> anyhow::Result<()> {
    Ok(())
}

#[track_caller]
fn assert_is_empty(error: &Error, placeholder: &str) {
    assert_matches!(error, Error::Misconfigured(_));
    let problem = format!("the value of `{placeholder}` is empty");
    assert!(error.to_string().contains(&problem), "{error}");
}

#[tokio::test]
async fn empty_value_is_an_error_before_any_work() {
    let (locks, runs) = (tenure::memory(), AtomicU32::new(0));
    // An older program has stored this result for another event.
    let store = locks.once("event:north:", Duration::from_mins(1), |_| async {
        Ok::<u32, Error>(9)
    });
    store.await.unwrap();

    for (shop, id, placeholder) in [("north", "", "{id}"), ("", "7", "{shop}")] {
        let error = event(&locks, shop, id, &runs).await.unwrap_err();
        assert_is_empty(&error, placeholder);
    }
    assert_eq!(event(&locks, "north", "7", &runs).await, Ok(0));
}

#[tokio::test]
async fn empty_value_is_an_error_in_a_task_and_in_a_returned_future() {
    let locks = tenure::memory();
    let error = spawned_event(&locks, String::new()).await.unwrap_err();
    assert_is_empty(&error, "{id}");
    let error = future_event(&locks, String::new()).await.unwrap_err();
    assert_is_empty(&error, "{id}");
}

#[test]
fn empty_value_is_an_error_on_a_thread() {
    let error = blocking_event(&tenure::blocking::memory(), "").unwrap_err();
    assert_is_empty(error.downcast_ref().unwrap(), "{id}");
}

#[once("part:{a}-:-{b}", keep = "1d", locks = locks)]
async fn part(locks: &Locks, a: &str, b: &str, number: u32) -> Result<u32, Error> {
    Ok(number)
}

#[tokio::test]
async fn different_values_give_different_names_if_the_separator_contains_a_colon() {
    let locks = tenure::memory();
    let values = ["a", "-", ":", "%3A", "a-", "-a", "a-:-a", "a-:", ":-a", " "];
    let pairs = values.iter().flat_map(|a| values.map(|b| (a, b)));
    for (number, (a, b)) in (0..).zip(pairs) {
        assert_eq!(part(&locks, a, b, number).await, Ok(number), "{a} {b}");
    }
}
