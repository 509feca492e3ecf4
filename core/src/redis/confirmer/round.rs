//! Collects the `WAIT`s that writes need. At most one round of them is unanswered.

use alloc::vec::Vec;
use core::time::Duration;

use crate::replicas::{Demand, LATENESS_MS, Replicas};

/// A long queue of writes must not put off the `WAIT` for ever.
const MAX_WRITES_PER_WAIT: u32 = 4096;

#[derive(Clone, Debug, Default)]
pub(super) struct Round {
    /// The `WAIT`s of the next round. The shortest comes last.
    due: Vec<Demand>,
    due_write_count: u32,
    /// The shortest reply timeout of those writes.
    due_timeout: Option<Duration>,
    unanswered_count: usize,
    /// For how long the unanswered round can block the connection.
    block_us: u64,
}

impl Round {
    #[inline]
    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    #[inline]
    pub(super) fn unanswered_count(&self) -> usize {
        self.unanswered_count
    }

    #[inline]
    pub(super) fn block_us(&self) -> u64 {
        self.block_us
    }

    /// Notes a write that is about to be sent.
    pub(super) fn add_write(&mut self, demand: Demand, timeout: Duration) {
        self.due_write_count += 1;
        self.due_timeout = Some(self.due_timeout.map_or(timeout, |it| it.min(timeout)));
        self.add(demand);
    }

    pub(super) fn add(&mut self, demand: Demand) {
        if !self.due.contains(&demand) {
            // A short wait must not stand behind a long one.
            let time = |demand: &Demand| demand.map(|it| it.within_ms);
            let at = self.due.partition_point(|it| time(it) > time(&demand));
            self.due.insert(at, demand);
        }
    }

    /// Drops the `WAIT` of the default rule.
    pub(super) fn cancel_default(&mut self) {
        self.due.retain(Option::is_some);
    }

    /// Returns the reply timeout of the next round, if that may begin. `has_more` says whether
    /// further writes wait for room.
    pub(super) fn begin(&mut self, has_more: bool, usual_timeout: Duration) -> Option<Duration> {
        if self.unanswered_count > 0 || has_more && self.due_write_count < MAX_WRITES_PER_WAIT {
            return None;
        }
        self.due_write_count = 0;
        Some(self.due_timeout.take().unwrap_or(usual_timeout))
    }

    /// Takes the next `WAIT` of the round that has begun. The default one can stay for a later round.
    pub(super) fn take(&mut self, skips_default: bool) -> Option<Demand> {
        let at = (self.due.iter()).rposition(|it| it.is_some() || !skips_default)?;
        Some(self.due.remove(at))
    }

    /// Gives the `WAIT` that was just taken its share of the time for which the round may block.
    pub(super) fn shorten(&self, replicas: Replicas, tolerated_ms: u64) -> Replicas {
        let left_ms = tolerated_ms.saturating_sub(self.block_us / 1_000);
        let share_ms = left_ms / (1 + self.due.len() as u64);
        Replicas {
            // `WAIT` takes a timeout of zero to mean forever.
            within_ms: share_ms.min(replicas.within_ms.into()).max(1) as u32,
            ..replicas
        }
    }

    pub(super) fn handle_sent(&mut self, replicas: Replicas) {
        self.unanswered_count += 1;
        self.block_us += (u64::from(replicas.within_ms) + LATENESS_MS) * 1_000;
    }

    /// Returns whether the round has ended.
    pub(super) fn handle_reply(&mut self) -> bool {
        self.unanswered_count -= 1;
        if self.unanswered_count == 0 {
            self.block_us = 0;
        }
        self.unanswered_count == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn within(within_ms: u32) -> Replicas {
        Replicas {
            count: 1,
            within_ms,
            on_disk: false,
        }
    }

    #[test]
    fn round_has_each_demand_once_and_the_shortest_first() {
        let mut round = Round::default();
        let [short, long] = [50, 900].map(|ms| Some(within(ms)));
        for (demand, seconds) in [(long, 4), (None, 2), (short, 3), (long, 5)] {
            round.add_write(demand, seconds * SECOND);
        }
        assert_eq!(round.begin(false, 9 * SECOND), Some(2 * SECOND));
        let mut paused = round.clone();
        assert!(core::iter::from_fn(|| round.take(false)).eq([None, short, long]));
        assert!(core::iter::from_fn(|| paused.take(true)).eq([short, long]));
        assert!(paused.has_due());
    }

    #[test]
    fn next_round_waits_for_all_replies_and_for_a_limited_number_of_writes() {
        let mut round = Round::default();
        round.handle_sent(within(20));
        round.handle_sent(within(50));
        assert!(!round.handle_reply());
        assert_eq!(
            (round.begin(false, SECOND), round.block_us()),
            (None, 270_000)
        );
        assert!(round.handle_reply());
        for _ in 0..MAX_WRITES_PER_WAIT {
            assert_eq!(round.begin(true, SECOND), None);
            round.add_write(None, SECOND);
        }
        assert_eq!(
            (round.begin(true, SECOND), round.block_us()),
            (Some(SECOND), 0)
        );
    }
}
