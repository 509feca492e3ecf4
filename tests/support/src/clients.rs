//! What the tests of several stores do with their clients.

use std::assert_matches;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLock, BlockingLocks, BlockingRequest, Error};

use crate::{Attempted, wait_until};

/// The timeout for anything that a test expects to happen.
pub const LONG: Duration = Duration::from_secs(45);
/// A lease that is neither renewed nor over during a test.
pub const ENDLESS: Duration = Duration::from_mins(10);
/// A lease whose end a test waits for.
pub const SHORT: Duration = Duration::from_secs(3);

/// Acquires a lock with the lease [`ENDLESS`].
pub fn hold(locks: &BlockingLocks, name: &str) -> BlockingLock {
    let request = locks.request(name).lease(ENDLESS).wait(LONG);
    request.acquire().unwrap()
}

/// Makes one attempt, and returns whether another holder has the lock.
pub fn is_refused(locks: &BlockingLocks, name: &str) -> bool {
    !locks.try_acquire(name).succeeded()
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

    /// Like [`lock`](Waiter::lock), for a request that the store must wake. A waiter also wakes
    /// itself after its last attempt: 20 s later on etcd and Kubernetes, and 30 s on SQL servers.
    #[track_caller]
    pub fn woken(self) -> BlockingLock {
        let began = Instant::now();
        let lock = self.lock();
        let took = began.elapsed();
        crate::assert_in_time!(took < Duration::from_secs(10), "woken after {took:?}");
        lock
    }
}

/// Checks that the denied requests of `locks` fail none of its others. Its user may only use
/// plain locks, and that of `admin` may do everything.
pub fn assert_denied_requests_fail_alone(locks: &BlockingLocks, admin: &BlockingLocks) {
    let taken = hold(admin, "taken");
    let waiter = Waiter::start(locks.request("taken"));
    let use_plain_lock = |name| {
        let lock = hold(locks, name);
        lock.renew_now().unwrap();
        assert!(locks.inspect(name).unwrap().is_some());
        lock.release().unwrap();
    };
    let be_denied = |name| {
        let result = locks.request(name).shared().try_acquire();
        assert_matches!(result, Err(Error::Denied(_)));
    };
    thread::scope(|scope| {
        for (plain, shared) in [("a", "b"), ("c", "d")] {
            scope.spawn(move || (0..20).for_each(|_| use_plain_lock(plain)));
            scope.spawn(move || (0..40).for_each(|_| be_denied(shared)));
        }
    });
    taken.release().unwrap();
    assert!(waiter.lock().is_held());
}
