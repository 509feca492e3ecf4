//! Tests of functions with both attributes. `errors/order.rs` has the orders that are refused.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tenure::{Error, Locks, locked, once};
use tokio::time::{sleep, timeout};

#[locked("account", locks = locks)]
#[once("pay", keep = "1h", locks = locks.clone(), spawn_with = tokio::spawn)]
async fn pay(locks: Locks, charges: &'static AtomicU32) -> Result<u32, Error> {
    sleep(Duration::from_secs(2)).await;
    Ok(charges.fetch_add(1, Ordering::Relaxed) + 1)
}

#[tokio::test(start_paused = true)]
async fn spawned_body_keeps_the_lock_of_the_upper_attribute() {
    static CHARGES: AtomicU32 = AtomicU32::new(0);
    let locks = tenure::memory();
    let call = pay(locks.clone(), &CHARGES);
    timeout(Duration::from_secs(1), call).await.unwrap_err();
    let _account = locks.acquire("account").await.unwrap();
    assert_eq!(CHARGES.load(Ordering::Relaxed), 1);
}

#[once("mail", keep = "1h", locks = locks)]
#[locked("mailer", locks = locks, wait = "0s", busy = Ok(0))]
async fn send_or_skip(locks: &Locks) -> Result<u32, Error> {
    Ok(1)
}

#[locked("mailer", locks = locks, wait = "0s", busy = Err(match "busy".parse::<u32>() {
    Ok(_) => anyhow::anyhow!("a number"),
    Err(error) => error.into(),
}))]
#[once("mail", keep = "1h", locks = locks)]
async fn send_or_fail(locks: &Locks) -> anyhow::Result<u32> {
    Ok(2)
}

#[tokio::test]
async fn skipped_body_runs_in_a_later_call() {
    let locks = tenure::memory();
    let taken = locks.acquire("mailer").await.unwrap();
    assert_eq!(send_or_skip(&locks).await, Ok(0));
    send_or_fail(&locks).await.unwrap_err();
    taken.release().await.unwrap();
    assert_eq!(send_or_skip(&locks).await, Ok(1));
}

fn send_by_post() -> u32 {
    3
}

#[locked("mailer", locks = locks, wait = "0s", busy = Ok(send_by_post()))]
#[once("letter", keep = "1h", locks = locks)]
async fn send_either_way(locks: &Locks) -> Result<u32, Error> {
    Ok(1)
}

#[tokio::test]
async fn busy_that_does_the_work_is_stored() {
    let locks = tenure::memory();
    let taken = locks.acquire("mailer").await.unwrap();
    assert_eq!(send_either_way(&locks).await, Ok(3));
    taken.release().await.unwrap();
    assert_eq!(send_either_way(&locks).await, Ok(3));
}
