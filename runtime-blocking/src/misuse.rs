//! Turns `locks.lock(..)` into a compile error. On a thread, it would read like the call of a
//! mutex, which holds the lock when it returns.

use crate::lock_set::BlockingRequestAll;
use crate::locks::{BlockingLocks, BlockingRequest};

/// No type implements this.
#[diagnostic::on_unimplemented(
    message = "the client for threads has no `lock` or `lock_all`",
    label = "this would not acquire anything",
    note = "to wait for the lock, write `locks.acquire(name)?` or `locks.acquire_all(names)?`",
    note = "to set options first, write `locks.request(name)` or `locks.request_all(names)`"
)]
pub trait LocksLikeAMutex {}

impl BlockingLocks {
    #[doc(hidden)]
    pub fn lock(&self, _: impl AsRef<[u8]>) -> BlockingRequest
    where
        for<'a> &'a BlockingLocks: LocksLikeAMutex,
    {
        unreachable!("no type meets the bound")
    }

    #[doc(hidden)]
    pub fn lock_all(&self, _: impl IntoIterator<Item: AsRef<[u8]>>) -> BlockingRequestAll
    where
        for<'a> &'a BlockingLocks: LocksLikeAMutex,
    {
        unreachable!("no type meets the bound")
    }
}
