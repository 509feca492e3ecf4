//! `--wait-overdue`: a lease that has probably ended is certain to have ended once this process has
//! seen it unchanged for its whole length.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::thread;
use std::time::{Duration, Instant};

use tenure::Error;
use tenure::blocking::{Attempt, BlockingLock, BlockingLocks, BlockingRequest};

const PAUSE: Duration = Duration::from_secs(1);
/// For how long the store may be unavailable before the wait ends.
const LONGEST_OUTAGE: Duration = Duration::from_secs(30);

/// Repeats a refused request while the holder is overdue. It makes single attempts, because a
/// waiter would also wait for the next holder, and then run the same job again.
pub(super) fn retry_while_overdue(
    mut result: Result<Attempt<BlockingLock>, Error>,
    request: &BlockingRequest,
    locks: &BlockingLocks,
    name: &OsStr,
) -> Result<Attempt<BlockingLock>, Error> {
    let attempt = || despite_outage(|| request.clone().try_acquire());
    while matches!(result, Ok(Attempt::Held(_)) | Err(Error::TimedOut { .. })) {
        match despite_outage(|| locks.inspect(name.as_bytes()))? {
            Some(lock) if lock.remaining == Some(Duration::ZERO) => thread::sleep(PAUSE),
            Some(_) => break,
            None => return attempt(),
        }
        result = attempt();
    }
    result
}

fn despite_outage<T>(call: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
    let began = Instant::now();
    loop {
        match call() {
            Err(Error::Unavailable(_)) if began.elapsed() < LONGEST_OUTAGE => thread::sleep(PAUSE),
            result => return result,
        }
    }
}
