//! Limits how long, and how many, HTTP requests keep a connection of the user's pool without doing
//! work for a client: retries that wait for a first attempt, and work whose client has left.
//!
//! Both need a place. A statement that waits in the database keeps its connection even if its future
//! is dropped, so a retry continues after its client has left, like work. If it is dropped after all,
//! its place stays taken until the database ends the wait.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tenure_core::internal::set_lock_name;
use tenure_core::leases::Holder;

use crate::os::printable::escape_unprintable;
use crate::types::error::Error;

/// How long a retry waits without a place. Most payments end in this time.
const SHORT_WAIT: Duration = Duration::from_millis(50);

/// The places of one layer. Clones share them.
#[derive(Clone, Debug)]
pub struct Places {
    /// The number of places.
    pub count: usize,
    /// How long a retry with a place waits.
    pub wait: Duration,
    of_retries: Arc<AtomicUsize>,
    without_client: Arc<AtomicUsize>,
    /// When the statements of dropped retries end.
    dropped_waits: Arc<Mutex<Vec<Instant>>>,
}

/// A place, which is free again when this is dropped.
#[derive(Debug)]
pub struct Place(Arc<AtomicUsize>);

/// One HTTP request that may call `once` in a transaction. Its layer and that call share it.
#[derive(Debug)]
pub struct Attempt {
    places: Places,
    /// Set while a retry waits with a place.
    place: Mutex<Option<Place>>,
    has_begun: AtomicBool,
    has_given_up: AtomicBool,
}

/// A wait for another transaction. Call [`end`](AttemptWait::end) when its statement has returned.
#[derive(Debug)]
pub struct AttemptWait<'a> {
    /// The limit that the database must enforce, in milliseconds. It is at least 1.
    pub limit_ms: u32,
    attempt: &'a Attempt,
    /// `None` without a place, and after the end.
    ends_by: Option<Instant>,
}

impl Default for Places {
    fn default() -> Places {
        Places {
            // Half of the default pool of sqlx.
            count: 5,
            wait: Duration::from_secs(2),
            of_retries: Arc::default(),
            without_client: Arc::default(),
            dropped_waits: Arc::default(),
        }
    }
}

impl Place {
    fn take(taken: &Arc<AtomicUsize>, limit: usize) -> Option<Place> {
        let add = |count| (count < limit).then_some(count + 1);
        taken
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .ok()?;
        Some(Place(Arc::clone(taken)))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Attempt {
    /// Returns a request that has not called `once` yet.
    pub fn new(places: Places) -> Arc<Attempt> {
        Arc::new(Attempt {
            places,
            place: Mutex::new(None),
            has_begun: AtomicBool::new(false),
            has_given_up: AtomicBool::new(false),
        })
    }

    /// Call this if another transaction has the key.
    pub fn wait(&self) -> AttemptWait<'_> {
        let places = &self.places;
        let mut dropped = locked(&places.dropped_waits);
        let now = Instant::now();
        dropped.retain(|end| now < *end);
        let others = dropped.len() + places.without_client.load(Ordering::Relaxed);
        let place = Place::take(&places.of_retries, places.count.saturating_sub(others));
        let limit = match place {
            Some(_) => places.wait,
            None => places.wait.min(SHORT_WAIT),
        };
        // Every database accepts this maximum, and 0 would mean no limit.
        let limit_ms = limit.as_millis().clamp(1, i32::MAX as u128) as u32;
        let ends_by = place
            .is_some()
            .then(|| now + Duration::from_millis(limit_ms.into()));
        *locked(&self.place) = place;
        AttemptWait {
            limit_ms,
            attempt: self,
            ends_by,
        }
    }

    /// Call this if the other transaction has outlasted the wait. Returns the error of the call.
    pub fn give_up(&self, name: &[u8]) -> Error {
        self.has_given_up.store(true, Ordering::Relaxed);
        let mut holder = Holder::UNKNOWN;
        set_lock_name(&mut holder, escape_unprintable(name));
        Error::Taken { holder }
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
    ///
    /// Retries that wait do not count here, because they soon leave their places. Otherwise, those
    /// of one stuck payment would keep every slow payment from finishing.
    pub fn continue_alone(&self) -> Option<Place> {
        let of_wait = locked(&self.place).take();
        let places = &self.places;
        (of_wait.is_some() || self.has_begun())
            .then(|| Place::take(&places.without_client, places.count))?
    }
}

impl AttemptWait<'_> {
    /// Frees the place.
    pub fn end(mut self) {
        self.ends_by = None;
    }
}

impl Drop for AttemptWait<'_> {
    fn drop(&mut self) {
        locked(&self.attempt.places.dropped_waits).extend(self.ends_by);
        *locked(&self.attempt.place) = None;
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_without_a_client_get_the_places_before_retries() {
        let places = Places {
            count: 2,
            ..Places::default()
        };
        let [work, first, second, third] = [(); 4].map(|()| Attempt::new(places.clone()));
        assert!(work.continue_alone().is_none(), "it has not begun");
        let waits = [&first, &second, &third].map(|it| it.wait());
        assert_eq!(waits.each_ref().map(|it| it.limit_ms), [2_000, 2_000, 50]);

        work.begin_work();
        let mut kept = Vec::from([&work, &first].map(|it| it.continue_alone().unwrap()));
        assert!(second.continue_alone().is_none());
        waits.into_iter().for_each(AttemptWait::end);
        assert_eq!(third.wait().limit_ms, 50);
        kept.pop();
        assert_eq!(third.wait().limit_ms, 2_000);
    }

    #[test]
    fn dropped_retry_keeps_its_place_while_its_statement_waits() {
        let attempt = Attempt::new(Places {
            count: 1,
            wait: Duration::from_hours(1),
            ..Places::default()
        });
        assert_eq!([(); 2].map(|()| attempt.wait().limit_ms), [3_600_000, 50]);
    }
}
