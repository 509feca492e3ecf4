//! How long a batch may take. A slow store is not dead, so each of its replies restarts the
//! timeout.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::store::Clock;
use crate::time::{Moment, micros};

pub(crate) struct Deadline {
    pub(crate) started_at: Moment,
    pub(crate) timeout: Duration,
    /// The time from the start to the last reply.
    last_reply_us: AtomicU64,
}

impl Deadline {
    pub(crate) fn new(started_at: Moment, timeout: Duration) -> Deadline {
        Deadline {
            started_at,
            timeout,
            last_reply_us: AtomicU64::new(0),
        }
    }

    /// Restarts the timeout. A batch is limited to two timeouts, because renewals must wait for it.
    pub(crate) fn handle_reply(&self, now: Moment) {
        let elapsed = now.saturating_since(self.started_at).min(self.timeout);
        self.last_reply_us
            .fetch_max(micros(elapsed), Ordering::Relaxed);
    }

    /// Returns whether there is time for another round of requests.
    pub(crate) fn allows_round(&self, now: Moment) -> bool {
        now.saturating_since(self.started_at) <= self.timeout
    }

    /// Waits until the connection counts as dead.
    pub(crate) async fn silence(&self, clock: &impl Clock) {
        clock.sleep(self.timeout).await;
        let mut extended_us = 0;
        while let more_us @ 1.. = self.last_reply_us.load(Ordering::Relaxed) - extended_us {
            clock.sleep(Duration::from_micros(more_us)).await;
            extended_us += more_us;
        }
    }
}
