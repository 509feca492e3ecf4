//! Decides which writes take a read along. Performs no I/O, and reads no clock.
//!
//! The reply to a conflict lacks the Lease. If the read had to wait for that reply, a distant
//! holder would miss the gaps that its rivals leave for its renewal. A read beside every write
//! would double the requests, so only a lock with a recent slow conflict gets one.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure_core::time::Tick;

const SLOW_REPLY: Duration = Duration::from_millis(250);
/// Outlasts the time between two renewals of a default lease.
const RECENT: Duration = Duration::from_secs(30);

/// When each lock has had its last slow conflict.
#[derive(Default)]
pub(crate) struct Conflicts(BTreeMap<Vec<u8>, Tick>);

impl Conflicts {
    pub(crate) fn handle_conflict(&mut self, key: &[u8], sent_at: Tick, now: Tick) {
        if now >= sent_at + SLOW_REPLY {
            self.0.retain(|_, at| now < *at + RECENT);
            self.0.insert(key.to_vec(), now);
        }
    }

    pub(crate) fn needs_early_read(&self, key: &[u8], now: Tick) -> bool {
        self.0.get(key).is_some_and(|at| now < *at + RECENT)
    }
}

/// Returns whether an early read is younger than the time that a new one would take. That is not
/// so if only writes are slow.
pub(crate) fn is_fresh(sent_at: Tick, read_at: Tick, now: Tick) -> bool {
    now.saturating_since(read_at) <= read_at.saturating_since(sent_at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_slow_conflicts_cost_reads_and_memory() {
        let (mut conflicts, at) = (Conflicts::default(), Tick::from_millis);
        conflicts.handle_conflict(b"near", at(0), at(20));
        conflicts.handle_conflict(b"far", at(0), at(1_500));
        assert!(!conflicts.needs_early_read(b"near", at(1_500)));
        assert!(conflicts.needs_early_read(b"far", at(20_000)));
        assert!(!conflicts.needs_early_read(b"far", at(40_000)));
        conflicts.handle_conflict(b"other", at(40_000), at(41_500));
        assert_eq!(conflicts.0.len(), 1);
    }

    #[test]
    fn early_read_counts_on_a_slow_network_but_not_beside_a_slow_write() {
        let at = Tick::from_millis;
        assert!(is_fresh(at(0), at(1_500), at(1_600)));
        assert!(!is_fresh(at(0), at(20), at(3_000)));
    }
}
