//! Decides when to wake an idle server during a default `WAIT`.
//!
//! Such a server notices the end of a `WAIT` late. With `io-threads`, Redis also notices a replica's
//! answer only when something else wakes it.

use core::time::Duration;

use crate::time::Tick;

/// A near replica has answered by then. Each further interval is twice as long.
const FIRST_INTERVAL: Duration = Duration::from_millis(2);
/// How long after the end of the `WAIT` the server is woken.
const LAST_DELAY: Duration = Duration::from_millis(3);
/// After this many failures in a row, the replica is dead or distant, and not just unnoticed.
const MAX_FAILURES: u8 = 8;

#[derive(Clone, Debug, Default)]
pub(super) struct Alarm {
    /// `None` unless a `WAIT` is unanswered.
    ringing: Option<Ringing>,
    /// The shortest time in which the server has answered a write.
    round_trip: Option<Duration>,
    failure_count: u8,
}

#[derive(Clone, Copy, Debug)]
struct Ringing {
    at: Tick,
    interval: Duration,
    last_at: Tick,
}

impl Alarm {
    #[inline]
    pub(super) fn at(&self) -> Option<Tick> {
        self.ringing.map(|it| it.at)
    }

    /// Returns whether the last failure may only be the server's lateness.
    pub(super) fn has_hope(&self) -> bool {
        self.failure_count < MAX_FAILURES
    }

    /// Call this when a `WAIT` with this timeout is sent.
    pub(super) fn set(&mut self, now: Tick, timeout: Duration) {
        let last_at = now + timeout + LAST_DELAY;
        let round_trip = self.round_trip.filter(|_| self.has_hope());
        self.ringing = Some(Ringing {
            at: round_trip.map_or(last_at, |it| last_at.min(now + it + FIRST_INTERVAL)),
            interval: FIRST_INTERVAL,
            last_at,
        });
    }

    /// Handles the reply to a write. The first one on a connection shows when its `WAIT` has begun.
    pub(super) fn handle_write(&mut self, now: Tick, sent_at: Tick) {
        if let (None, Some(ringing)) = (self.round_trip, &mut self.ringing) {
            ringing.at = ringing.at.min(now + FIRST_INTERVAL);
        }
        let round_trip = now.saturating_since(sent_at);
        self.round_trip = Some(self.round_trip.map_or(round_trip, |it| it.min(round_trip)));
    }

    /// Returns whether to wake the server now.
    pub(super) fn rings(&mut self, now: Tick) -> bool {
        let Some(rung) = self.ringing.take_if(|it| now >= it.at) else {
            return false;
        };
        self.ringing = (now < rung.last_at).then(|| Ringing {
            at: rung.last_at.min(now + 2 * rung.interval),
            interval: 2 * rung.interval,
            ..rung
        });
        true
    }

    pub(super) fn handle_reply(&mut self, is_confirmed: bool) {
        self.ringing = None;
        self.failure_count = match is_confirmed {
            true => 0,
            false => self.failure_count.saturating_add(1),
        };
    }

    /// Call this if a replica turns out to have the writes of a `WAIT` that has failed.
    pub(super) fn handle_late_confirmation(&mut self) {
        self.failure_count = 0;
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    const PATIENCE: Duration = Duration::from_millis(20);

    fn at(ms: u64) -> Tick {
        Tick::ZERO + Duration::from_millis(ms)
    }

    fn rings(alarm: &mut Alarm) -> Vec<u64> {
        (0..100).filter(|ms| alarm.rings(at(*ms))).collect()
    }

    #[test]
    fn server_is_woken_at_doubling_intervals_after_a_round_trip() {
        let alarm = &mut Alarm::default();
        alarm.set(at(0), PATIENCE);
        alarm.handle_write(at(1), at(0));
        assert_eq!(rings(alarm), [3, 7, 15, 23]);
        // A write that has stood behind a `WAIT` shows nothing about the network.
        alarm.handle_write(at(20), at(0));
        alarm.set(at(50), PATIENCE);
        assert_eq!(rings(alarm), [53, 57, 65, 73]);
    }

    #[test]
    fn replica_that_keeps_failing_costs_one_command() {
        let alarm = &mut Alarm::default();
        alarm.handle_write(at(0), at(0));
        (0..MAX_FAILURES).for_each(|_| alarm.handle_reply(false));
        alarm.set(at(0), PATIENCE);
        assert_eq!(rings(alarm), [23]);
        alarm.handle_reply(true);
        alarm.set(at(0), PATIENCE);
        assert_eq!(rings(alarm), [2, 6, 14, 23]);
    }
}
