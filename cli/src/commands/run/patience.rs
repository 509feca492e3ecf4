//! Decides how long `tenure` waits for the store when a run ends.
//!
//! A lock that is not released blocks every other host, while a wait delays only the caller of
//! this process. So `tenure` waits long if it has a lock to release and nobody has asked it to end.

use std::time::Duration;

/// The wait after a second signal. It is not zero, so that a release can still be sent.
const SHORTEST: Duration = Duration::from_millis(500);

/// The limit of a wait, and the limit that applies after a signal.
#[derive(Clone, Copy, Debug)]
pub(super) struct Patience {
    pub(super) limit: Duration,
    after_signal: Duration,
}

impl Patience {
    /// Returns the limits for a release. The client stops earlier if the lease ends.
    pub(super) fn new(release_timeout: Duration, reply_timeout: Duration) -> Patience {
        let limit = release_timeout.max(SHORTEST);
        Patience {
            limit,
            after_signal: reply_timeout.clamp(SHORTEST, limit),
        }
    }

    /// Returns the limits for a lock that is still held. The client notices a silent server only
    /// after one reply timeout, and then needs time to reach another one.
    pub(super) fn with_failover(self) -> Patience {
        let after_signal = self.after_signal.saturating_add(self.after_signal / 2);
        Patience {
            after_signal: after_signal.min(self.limit),
            ..self
        }
    }

    /// Returns the next shorter limits: those after a signal, or if no lock is known to be held.
    pub(super) fn shortened(self) -> Patience {
        Patience {
            limit: self.after_signal,
            after_signal: SHORTEST,
        }
    }

    /// Returns the limits for a wait that a signal has reached after the time `waited`.
    pub(super) fn interrupted_after(self, waited: Duration) -> Patience {
        Patience {
            limit: self.limit.min(waited + self.after_signal),
            ..self.shortened()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_signal_shortens_the_wait_and_none_extends_it() {
        let s = Duration::from_secs;
        let patience = Patience::new(s(30), s(5));
        let after_one = patience.interrupted_after(s(10));
        assert_eq!(after_one.limit, s(15));
        assert_eq!(after_one.interrupted_after(s(11)).limit, s(11) + SHORTEST);
        assert_eq!(patience.interrupted_after(s(29)).limit, s(30));
        assert_eq!(Patience::new(s(0), s(5)).shortened().limit, SHORTEST);
    }
}
