//! What the tests of etcd and Kubernetes do with their clients.

use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tenure_blocking::{Attempt, BlockingLock, BlockingLocks, BlockingRequest, Error};

use crate::wait_until;

/// The timeout for anything that a test expects to happen.
pub const LONG: Duration = Duration::from_secs(45);
/// A lease that is neither renewed nor over during a test.
pub const ENDLESS: Duration = Duration::from_secs(600);
/// A lease whose end a test waits for.
pub const SHORT: Duration = Duration::from_secs(3);

/// Acquires a lock with the lease [`ENDLESS`].
pub fn hold(locks: &BlockingLocks, name: &str) -> BlockingLock {
    let request = locks.lock(name).lease(ENDLESS).wait(LONG);
    request.acquire().unwrap()
}

/// Makes one attempt, and returns whether another holder has the lock.
pub fn is_refused(locks: &BlockingLocks, name: &str) -> bool {
    matches!(locks.try_acquire(name).unwrap(), Attempt::Held(_))
}

/// Leaves a lock behind as in a crash. Returns the time until which its holder could rely on it.
pub fn crash(lock: BlockingLock) -> Instant {
    let valid_until = Instant::now() + lock.remaining();
    lock.abandon();
    valid_until
}

/// A thread that waits for a lock.
pub struct Waiter(JoinHandle<Result<BlockingLock, Error>>);

impl Waiter {
    /// Starts the thread.
    pub fn start(request: BlockingRequest) -> Waiter {
        // The last attempt of a wait must not hide that the waiter was not woken.
        Waiter(thread::spawn(move || request.wait(ENDLESS).acquire()))
    }

    /// Returns whether the request has neither got the lock nor failed.
    pub fn is_waiting(&self) -> bool {
        !self.0.is_finished()
    }

    /// Waits until the request has the lock.
    #[track_caller]
    pub fn lock(self) -> BlockingLock {
        wait_until("the waiter has the lock", || !self.is_waiting());
        self.0.join().unwrap().unwrap()
    }
}
