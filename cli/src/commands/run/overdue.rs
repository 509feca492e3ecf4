//! `--wait-overdue`: a lease that has probably ended is certain to have ended once this process has
//! seen it unchanged for its whole length.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::thread;
use std::time::Duration;

use tenure::Error;
use tenure::blocking::{BlockingLock, BlockingLocks, BlockingRequest};

use super::outage::{Retries, despite_outage};

const PAUSE: Duration = Duration::from_secs(1);
/// The wait ends if the store stays unavailable.
const RETRIES: Retries = Retries {
    pause: PAUSE,
    longest_outage: Duration::from_secs(30),
};

/// Repeats a refused request while the holder is overdue. It makes single attempts, because a
/// waiter would also wait for the next holder, and then run the same job again.
pub(super) fn retry_while_overdue(
    mut result: Result<BlockingLock, Error>,
    request: &BlockingRequest,
    locks: &BlockingLocks,
    name: &OsStr,
) -> Result<BlockingLock, Error> {
    let request = request.clone().wait(Duration::ZERO);
    let attempt = || despite_outage(RETRIES, || request.clone().try_acquire(), drop);
    while matches!(result, Err(Error::Taken { .. })) {
        match despite_outage(RETRIES, || locks.inspect(name.as_bytes()), drop)? {
            Some(lock) if lock.remaining == Some(Duration::ZERO) => thread::sleep(PAUSE),
            Some(_) => break,
            None => return attempt(),
        }
        result = attempt();
    }
    result
}
