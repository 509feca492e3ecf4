//! How long the server may be silent before the client gives up its connection.
//!
//! The timeout of a call cannot decide that alone, because a caller's deadline shortens it. If
//! replies are only slow, a new login may take longer than the leases last.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The leases that a client may hold: for each length in seconds, when the last such lease ends.
#[derive(Default)]
pub(crate) struct Patience(BTreeMap<u64, Instant>);

impl Patience {
    pub(crate) fn handle_grant(&mut self, now: Instant, lease: Duration) {
        self.0.insert(lease.as_secs(), now + lease);
    }

    /// Returns an eighth of the shortest lease, or zero without one. With the default timing, more
    /// than half of the time for a renewal is then left for a new connection.
    pub(crate) fn at(&mut self, now: Instant) -> Duration {
        self.0.retain(|_, end| *end > now);
        Duration::from_secs(self.0.keys().next().copied().unwrap_or(0)) / 8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortest_lease_decides_until_it_ends() {
        let (now, secs) = (Instant::now(), Duration::from_secs);
        let mut patience = Patience::default();
        patience.handle_grant(now, secs(8));
        patience.handle_grant(now, secs(32));
        assert_eq!(
            [0, 8, 32].map(|time| patience.at(now + secs(time))),
            [1, 4, 0].map(secs)
        );
    }
}
