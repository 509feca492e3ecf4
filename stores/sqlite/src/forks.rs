//! Prevents a forked process from opening a file that was open during the fork.
//!
//! SQLite records in the memory of a process which files it has locked, and asks the system only
//! for the first lock. A forked process inherits this record, but the system has not given it the
//! locks. So it would use the file without a lock, and the parent process would remove the log to
//! which it writes. Then two clients could hold the same lock.

use std::sync::{Mutex, TryLockError};
use std::time::{Duration, Instant};

use tenure_client::StoreFault;
use tenure_client::engine::StoreError;

use crate::identity::Identity;

/// The open files, each with the id of the process that opened it.
static OPEN: Mutex<Vec<(Identity, u32)>> = Mutex::new(Vec::new());

/// Records that this process has a file open, until it is dropped.
#[derive(Debug)]
pub(crate) struct Opened(Identity, u32);

impl Opened {
    /// Records the file. Call this before the file is opened.
    pub(crate) fn new(identity: Identity, timeout: Duration) -> Result<Opened, StoreError> {
        let process = std::process::id();
        with_open(timeout, |open| {
            if open
                .iter()
                .any(|(file, whose)| *file == identity && *whose != process)
            {
                return Err(copied());
            }
            open.push((identity, process));
            Ok(Opened(identity, process))
        })?
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        let Opened(identity, process) = *self;
        // An entry that stays matters only to forked processes.
        let _ = with_open(Duration::from_secs(1), |open| {
            let at = open.iter().position(|file| *file == (identity, process));
            at.map(|at| open.swap_remove(at))
        });
    }
}

/// Changes the list of open files. In a forked process its mutex may stay locked forever, so this
/// waits at most for `timeout`.
fn with_open<T>(
    timeout: Duration,
    change: impl FnOnce(&mut Vec<(Identity, u32)>) -> T,
) -> Result<T, StoreError> {
    let until = Instant::now() + timeout;
    loop {
        match OPEN.try_lock() {
            Ok(mut open) => return Ok(change(&mut open)),
            Err(TryLockError::Poisoned(poisoned)) => return Ok(change(&mut poisoned.into_inner())),
            Err(TryLockError::WouldBlock) if Instant::now() < until => std::thread::yield_now(),
            Err(TryLockError::WouldBlock) => return Err(copied()),
        }
    }
}

fn copied() -> StoreError {
    let text = "open the file after the fork: it was already open when this process was forked, \
        and SQLite cannot use it here";
    StoreError::new(StoreFault::Unusable, text)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Keeps other tests from opening a file while one test locks the list.
    pub(crate) static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

    #[test]
    fn list_that_another_thread_uses_is_awaited_until_the_timeout() {
        let _turn = ONE_AT_A_TIME.lock();
        let _other = OPEN.lock().unwrap();
        let timeout = Duration::from_millis(20);
        let began = Instant::now();
        assert!(with_open(timeout, |_| ()).is_err());
        assert!(began.elapsed() >= timeout);
    }

    #[cfg(unix)]
    #[test]
    fn list_forgets_exactly_the_file_that_is_closed() {
        let _turn = ONE_AT_A_TIME.lock();
        let files = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        let files = files.each_ref().map(|it| Identity::at(it.path()).unwrap());
        let [_open, closed] = files.map(|it| Opened::new(it, Duration::from_mins(1)).unwrap());
        drop(closed);
        let is_listed = |file| OPEN.lock().unwrap().iter().any(|(it, _)| *it == file);
        assert_eq!(files.map(is_listed), [true, false]);
    }
}
