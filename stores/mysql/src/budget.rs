//! The time for one call of the engine, which can take several messages.
//!
//! No message begins after the deadline. One that has begun gets the whole timeout for its reply:
//! the next call could not use the connection any sooner, and a new login takes many round trips.

use std::time::{Duration, Instant};

/// How long a statement can wait for a locked row. The limit on the server is 1 s, but MySQL checks
/// it only once a second.
pub(crate) const MAX_ROW_WAIT: Duration = Duration::from_millis(2_200);

#[derive(Clone, Copy)]
pub(crate) struct Budget {
    /// How long the server may be silent.
    pub(crate) timeout: Duration,
    deadline: Instant,
}

impl Budget {
    pub(crate) fn new(timeout: Duration) -> Budget {
        Budget::for_steps(timeout, 1)
    }

    /// Allows the whole timeout for each of several steps.
    pub(crate) fn for_steps(timeout: Duration, steps: u32) -> Budget {
        let deadline = Instant::now() + steps * timeout;
        Budget { timeout, deadline }
    }

    /// Allows for one wait for a locked row, which looks like a broken connection until it ends.
    /// Otherwise, that row would cost all short leases that are renewed with it.
    pub(crate) fn for_renewals(timeout: Duration) -> Budget {
        Budget {
            timeout: timeout.max(MAX_ROW_WAIT),
            ..Budget::new(timeout + MAX_ROW_WAIT)
        }
    }

    /// Returns the time until the deadline, but at most the timeout.
    pub(crate) fn left(self) -> Duration {
        let left = self.deadline.saturating_duration_since(Instant::now());
        left.min(self.timeout)
    }

    pub(crate) fn is_spent(self) -> bool {
        self.left().is_zero()
    }
}
