//! The names of the first release, deprecated and hidden from the documentation.

#![allow(deprecated)]

use std::time::Duration;

#[doc(hidden)]
pub use tenure_client::Examination;
use tenure_client::old_names;

use crate::{
    BlockingHeld, BlockingLock, BlockingLocks, BlockingRequest, BlockingRuntime, Error, StoreInfo,
};

old_names! {
    type BlockingBinding = BlockingRuntime;
    type Held = BlockingHeld;
    type Lock = BlockingLock;
    type Locks = BlockingLocks;
    type Request = BlockingRequest;
}

impl BlockingLocks {
    old_names! {
        fn examine(&self) -> Result<StoreInfo, Error> = store_info;
    }
}

impl BlockingRequest {
    old_names! {
        fn fence_from(self, floor: u64) -> Self = fence_above;
        fn reply_limit(self, limit: Duration) -> Self = reply_timeout;
    }
}
