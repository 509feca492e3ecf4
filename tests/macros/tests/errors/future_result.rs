//! Work whose result is a future, which would run after the release.

use tenure::blocking::BlockingLocks;
use tenure::{Error, Held, Locks};

async fn import() {}

pub fn keep_for(held: &Held) {
    drop(held.keep_for(|_| import()));
}

pub async fn run(locks: &Locks) {
    drop(locks.lock("a").run(async |_| import()).await);
}

pub async fn run_fallible(locks: &Locks) {
    let work = async |_| Ok::<_, Error>(import());
    drop(locks.lock_all(["a"]).run_fallible(work).await);
}

pub fn run_on_a_thread(locks: &BlockingLocks) {
    drop(locks.request("a").run(|_| import()));
}

pub fn generic_result_is_accepted<T>(locks: &BlockingLocks, value: T) -> Option<T> {
    locks.request("a").run(|_| value).ok()
}

fn main() {}
