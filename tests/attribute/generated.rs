//! Tests of the attributes on functions that `macro_rules!` writes.

use tenure::{Error, Locks, locked, once};

macro_rules! define_steps {
    ($step:block) => {
        #[locked("step", locks = locks, wait = "0s")]
        async fn locked_step(locks: &Locks) -> Result<(), Error> {
            $step
            Ok(())
        }

        #[once("step", keep = "1h", locks = locks)]
        async fn single_step(locks: &Locks, number: u32) -> Result<u32, Error> {
            $step
            Ok(number)
        }
    };
}

define_steps!({ tokio::task::yield_now().await });

#[tokio::test]
async fn function_with_a_block_of_a_macro_takes_its_lock() {
    let locks = tenure::memory();
    locked_step(&locks).await.unwrap();
    let _taken = locks.acquire("step").await.unwrap();
    locked_step(&locks).await.unwrap_err();
}

#[tokio::test]
async fn function_with_a_block_of_a_macro_runs_once() {
    let locks = tenure::memory();
    assert_eq!(single_step(&locks, 1).await, Ok(1));
    assert_eq!(single_step(&locks, 2).await, Ok(1));
}

macro_rules! define_totals {
    ($price:expr) => {
        #[locked("total", locks = locks, wait = "0s", busy = $price * 2)]
        async fn total(locks: &Locks, count: u32) -> u32 {
            $price * count
        }

        #[locked("total", locks = locks, busy = 0)]
        async fn total_with_inner_attribute(locks: &Locks, count: u32) -> u32 {
            #![allow(non_snake_case)]
            let Total = $price * count;
            Total.min(1_000)
        }
    };
}

define_totals!(100 + 20);

#[tokio::test]
async fn expression_of_a_macro_keeps_its_value_in_the_body() {
    let locks = tenure::memory();
    assert_eq!(total(&locks, 3).await, 360);
    assert_eq!(total_with_inner_attribute(&locks, 3).await, 360);
}

#[tokio::test]
async fn expression_of_a_macro_keeps_its_value_in_an_option() {
    let locks = tenure::memory();
    let _taken = locks.acquire("total").await.unwrap();
    assert_eq!(total(&locks, 3).await, 240);
}

macro_rules! define_with_body {
    ($body:block) => {
        #[locked("body", locks = locks, wait = "0s", busy = None)]
        async fn whole_body(locks: &Locks) -> Option<u32> $body
    };
}

define_with_body!({ Some(1) });

#[tokio::test]
async fn block_of_a_macro_can_be_the_whole_body() {
    let locks = tenure::memory();
    assert_eq!(whole_body(&locks).await, Some(1));
    let _taken = locks.acquire("body").await.unwrap();
    assert_eq!(whole_body(&locks).await, None);
}
