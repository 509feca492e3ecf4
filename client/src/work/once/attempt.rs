//! Limits how long, and how many, HTTP requests keep a connection of the user's pool without doing
//! work for a client: retries that wait for a first attempt, and work whose client has left.
//!
//! Both need a place in one room. A statement that waits in the database keeps its connection even
//! if its future is dropped, so a retry keeps its place after its client has left.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tenure_core::leases::Holder;

use crate::api::waiting_room::{Place, WaitingRoom};
use crate::types::error::Error;

/// How long a retry waits without a place. Most payments end in this time.
const SHORT_WAIT: Duration = Duration::from_millis(50);

/// One HTTP request that may call `once` in a transaction. Its layer and that call share it.
#[derive(Debug)]
pub struct Attempt {
    room: WaitingRoom,
    /// How long a retry with a place waits.
    wait: Duration,
    /// Set during such a wait.
    place: Mutex<Option<Place>>,
    has_begun: AtomicBool,
    has_given_up: AtomicBool,
}

/// A wait for another transaction. It lasts until this is dropped.
#[derive(Debug)]
pub struct AttemptWait<'a> {
    /// The limit that the database must enforce, in milliseconds. It is at least 1.
    pub limit_ms: u32,
    attempt: &'a Attempt,
}

impl Attempt {
    /// Returns a request that has not called `once` yet.
    pub fn new(room: WaitingRoom, wait: Duration) -> Attempt {
        Attempt {
            room,
            wait,
            place: Mutex::new(None),
            has_begun: AtomicBool::new(false),
            has_given_up: AtomicBool::new(false),
        }
    }

    /// Call this if another transaction has the key.
    pub fn wait(&self) -> AttemptWait<'_> {
        let place = self.room.enter();
        let limit = match place {
            Some(_) => self.wait,
            None => self.wait.min(SHORT_WAIT),
        };
        *self.place() = place;
        AttemptWait {
            // Every database accepts this maximum, and 0 would mean no limit.
            limit_ms: limit.as_millis().clamp(1, i32::MAX as u128) as u32,
            attempt: self,
        }
    }

    /// Call this if the other transaction has outlasted the wait. Returns the error of the call.
    pub fn give_up(&self) -> Error {
        self.has_given_up.store(true, Ordering::Relaxed);
        Error::Taken {
            holder: Holder::UNKNOWN,
        }
    }

    /// Call this before the work.
    pub fn begin_work(&self) {
        self.has_begun.store(true, Ordering::Relaxed);
    }

    /// Returns whether the work has begun.
    pub fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Relaxed)
    }

    /// Returns whether another transaction has outlasted the wait.
    pub fn has_given_up(&self) -> bool {
        self.has_given_up.load(Ordering::Relaxed)
    }

    /// Call this if the client has left. Returns the place in which the request may continue.
    pub fn continue_alone(&self) -> Option<Place> {
        let of_wait = self.place().take();
        of_wait.or_else(|| self.has_begun().then(|| self.room.enter())?)
    }

    fn place(&self) -> MutexGuard<'_, Option<Place>> {
        self.place.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for AttemptWait<'_> {
    fn drop(&mut self) {
        *self.attempt.place() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_and_work_without_a_client_share_the_places() {
        let room = WaitingRoom::new(2);
        let [work, other_work, retry, other_retry] =
            [(); 4].map(|()| Attempt::new(room.clone(), Duration::from_secs(2)));
        assert!(work.continue_alone().is_none(), "it has not begun");
        work.begin_work();
        other_work.begin_work();
        let place = work.continue_alone().unwrap();
        let wait = retry.wait();
        assert_eq!((wait.limit_ms, other_retry.wait().limit_ms), (2_000, 50));
        assert!(other_work.continue_alone().is_none());

        drop((wait, place));
        let wait = retry.wait();
        let _kept = retry.continue_alone().unwrap();
        drop(wait);
        let _last = other_work.continue_alone().unwrap();
        assert!(room.is_full());
    }
}
