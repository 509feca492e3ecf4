//! Lines that look like a lock, but would hold none.

use tenure::Lock;
use tenure::blocking::{BlockingLock, BlockingLocks};

pub fn copies(lock: Lock, blocking: BlockingLock) {
    let _copy = lock.clone();
    let _copy = lock.to_owned();
    let _copy = blocking.clone();
    let _copy = blocking.to_owned();
}

pub fn like_a_mutex(locks: &BlockingLocks) {
    let _guard = locks.lock("a");
    let _guard = locks.lock_all(["a", "b"]);
}

pub fn shared_guard_and_view_are_cloned(lock: std::sync::Arc<Lock>) {
    let _: (std::sync::Arc<Lock>, tenure::Held) = (lock.clone(), lock.held().clone());
}

fn main() {}
