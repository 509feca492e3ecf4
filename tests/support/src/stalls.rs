//! Measures stalls of this process. Only a stall excuses a lock that expires under load.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use tenure_client::{Cause, Error, Held};

use crate::{assert_in_time, locked};

const TICK: Duration = Duration::from_millis(20);
/// Every lock in the tests has more time to spare than this.
const STALL: Duration = Duration::from_millis(500);

/// Notices when a thread that only sleeps does not get to run.
pub struct Stalls(Arc<Mutex<Ticks>>);

struct Ticks {
    last: Instant,
    longest_gap: Duration,
}

impl Stalls {
    /// Measures from now on, until the result is dropped.
    #[must_use]
    pub fn watch() -> Stalls {
        let ticks = Arc::new(Mutex::new(Ticks {
            last: Instant::now(),
            longest_gap: Duration::ZERO,
        }));
        let watched = Arc::downgrade(&ticks);
        thread::spawn(move || {
            while let Some(ticks) = watched.upgrade() {
                locked(&ticks).tick();
                thread::sleep(TICK);
            }
        });
        Stalls(ticks)
    }

    /// Panics unless the lock is held. The test may be repeated only if the lock has expired, and
    /// the process has stalled.
    #[track_caller]
    pub fn assert_held(&self, held: &Held, what: &str) {
        let Err(error) = held.check() else {
            return;
        };
        // After a stall, this thread can run before the one that measures.
        let gap = locked(&self.0).tick();
        let has_expired =
            matches!(&error, Error::Lost(lost) if matches!(lost.cause, Cause::Expired { .. }));
        assert_in_time!(
            !has_expired || gap < STALL,
            "{what}: expired in a stall of {gap:?}"
        );
        panic!("{what}: {error}; the longest stall was {gap:?}");
    }
}

impl Ticks {
    /// Returns the longest time between two calls.
    fn tick(&mut self) -> Duration {
        let now = Instant::now();
        self.longest_gap = self.longest_gap.max(now - self.last);
        self.last = now;
        self.longest_gap
    }
}
