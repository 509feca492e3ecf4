//! Each way in which the manual of 0.1.11 has read the result of an attempt.

use tenure::blocking::BlockingLocks;
use tenure::{Error, Locks};

pub async fn by_type(locks: &Locks) -> Result<(), Error> {
    let tenure::Attempt::Acquired(_lock) = locks.try_acquire("a").await? else {
        return Ok(());
    };
    Ok(())
}

pub async fn by_method(locks: &Locks) -> Result<(), Error> {
    let _ = locks.try_acquire("a").await?.acquired();
    let _ = locks.try_acquire("a").await?.holder();
    let _ = locks.try_acquire("a").await?.map(drop);
    let _ = locks.lock_all(["a"]).try_acquire().await?.acquired();
    Ok(())
}

pub fn on_a_thread(locks: &BlockingLocks) -> Result<(), Error> {
    let _ = locks.try_acquire("a")?.acquired();
    let _ = locks.try_acquire("a")?.holder();
    Ok(())
}

pub fn timed_out(error: Error) -> bool {
    matches!(error, Error::TimedOut { .. })
}

fn main() {}
