//! Tests of `#[locked]` on `async` functions and methods.

use std::assert_matches;
use std::fmt::Display;
use std::sync::Arc;

use tenure::{Error, Locks, locked};

#[derive(Debug, PartialEq)]
enum AppError {
    Lock(Error),
    Parse,
}

impl From<Error> for AppError {
    fn from(error: Error) -> AppError {
        AppError::Lock(error)
    }
}

impl From<std::num::ParseIntError> for AppError {
    fn from(_: std::num::ParseIntError) -> AppError {
        AppError::Parse
    }
}

async fn is_taken(locks: &Locks, name: &str) -> bool {
    locks.inspect(name).await.unwrap().is_some()
}

#[locked("order:{id}", locks = locks, lease = "10s", wait = "0s")]
async fn pay(locks: &Locks, id: u64) -> Result<bool, Error> {
    Ok(is_taken(locks, "order:42").await)
}

#[tokio::test]
async fn the_body_runs_under_the_lock() {
    let locks = tenure::memory();
    assert_eq!(pay(&locks, 42).await, Ok(true));
    assert!(!is_taken(&locks, "order:42").await);
}

#[tokio::test]
async fn function_returns_an_error_if_the_lock_is_taken() {
    let locks = tenure::memory();
    let _taken = locks.acquire("order:42").await.unwrap();
    let paid = pay(&locks, 42).await;
    assert_matches!(paid, Err(Error::Taken { .. }));
}

#[tokio::test]
async fn a_future_that_is_not_polled_takes_no_lock() {
    let locks = tenure::memory();
    let _not_polled = pay(&locks, 42);
    assert!(!is_taken(&locks, "order:42").await);
}

struct Shop {
    locks: Locks,
    sold: Vec<String>,
}

impl Shop {
    fn new() -> Shop {
        Shop {
            locks: tenure::memory(),
            sold: Vec::new(),
        }
    }

    #[locked("stock", locks = self.locks)]
    async fn sell(&mut self, item: &str) -> Result<&mut String, Error> {
        assert!(is_taken(&self.locks, "stock").await);
        self.sold.push(item.to_owned());
        Ok(self.sold.last_mut().unwrap())
    }

    #[locked("stock", locks = self.locks)]
    async fn last<'a>(&'a self, default: &'a str) -> Result<&'a str, Error> {
        Ok(self.sold.last().map_or(default, String::as_str))
    }

    #[locked("stock", locks = self.locks)]
    async fn count(self: Arc<Self>) -> Result<usize, Error> {
        Ok(self.sold.len())
    }
}

#[tokio::test]
async fn methods_can_borrow_arguments_and_return_references() {
    let mut shop = Shop::new();
    assert_eq!(shop.last("nothing").await, Ok("nothing"));
    shop.sell("tea").await.unwrap().push_str(" pot");
    assert_eq!(shop.last("nothing").await, Ok("tea pot"));
    assert_eq!(Arc::new(shop).count().await, Ok(1));
}

#[locked("sum", locks = locks)]
async fn sum<T: Display, const N: usize>(locks: &Locks, parts: [T; N]) -> Result<u64, AppError> {
    let mut sum = 0;
    for part in parts {
        sum += part.to_string().parse::<u64>()?;
    }
    if sum == 0 {
        return Ok(1);
    }
    Ok(sum)
}

#[tokio::test]
async fn generic_functions_can_return_their_own_error_type() {
    let locks = tenure::memory();
    assert_eq!(sum(&locks, [40, 2]).await, Ok(42));
    assert_eq!(sum(&locks, ["0"]).await, Ok(1));
    assert_eq!(sum(&locks, ["x"]).await, Err(AppError::Parse));
    locks.close().await;
    assert_eq!(sum(&locks, ["x"]).await, Err(AppError::Lock(Error::Closed)));
}

#[locked("any", locks = locks)]
async fn any_error(locks: &Locks, text: &str) -> anyhow::Result<u64> {
    if text.is_empty() {
        anyhow::bail!("no text");
    }
    Ok(text.parse()?)
}

#[locked("opaque", locks = locks)]
async fn opaque(locks: &Locks, text: &str) -> Result<impl Iterator<Item = u64>, AppError> {
    let number: u64 = text.parse()?;
    Ok(0..number)
}

#[tokio::test]
async fn functions_can_return_many_result_types() {
    let locks = tenure::memory();
    assert_eq!(any_error(&locks, "42").await.unwrap(), 42);
    assert_eq!(
        any_error(&locks, "").await.unwrap_err().to_string(),
        "no text"
    );
    assert_eq!(opaque(&locks, "3").await.unwrap().sum::<u64>(), 3);
}

#[locked("level:{level}", locks = locks)]
async fn descend(locks: &Locks, level: u32) -> Result<usize, Error> {
    if level == 0 {
        return Ok(locks.list("level:").await?.names.len());
    }
    Box::pin(descend(locks, level - 1)).await
}

#[tokio::test]
async fn recursive_function_can_take_a_different_lock_per_level() {
    assert_eq!(descend(&tenure::memory(), 3).await, Ok(4));
}

#[locked("patterns:{a}:{b}", locks = locks)]
async fn patterns(locks: &Locks, (a, mut b): (u32, u32), [c, ..]: [u32; 2]) -> Result<u32, Error> {
    b += 1;
    Ok(a + b + c)
}

#[tokio::test]
async fn parameters_can_be_patterns() {
    assert_eq!(patterns(&tenure::memory(), (1, 2), [3, 4]).await, Ok(7));
}

#[tracing::instrument(skip(locks))]
#[locked("traced", locks = locks)]
async fn traced_outside(locks: &Locks, id: u64) -> Result<u64, AppError> {
    Ok("1".parse::<u64>()? + id)
}

#[locked("traced", locks = locks)]
#[tracing::instrument(skip(locks))]
async fn traced_inside(locks: &Locks, id: u64) -> Result<u64, AppError> {
    Ok("1".parse::<u64>()? + id)
}

#[tokio::test]
async fn macro_works_together_with_other_attributes() {
    let locks = tenure::memory();
    assert_eq!(traced_outside(&locks, 1).await, Ok(2));
    assert_eq!(traced_inside(&locks, 1).await, Ok(2));
}

mod renamed {
    pub(crate) use ::tenure as leases;
}

#[renamed::leases::locked("renamed", locks = locks, crate = renamed::leases)]
async fn by_another_path(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[tokio::test]
async fn macro_accepts_another_path_to_the_crate() {
    by_another_path(&tenure::memory()).await.unwrap();
}
