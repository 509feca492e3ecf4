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

#[derive(Clone, Debug, Default)]
pub(super) struct Alarm {
    /// `None` unless a `WAIT` is unanswered.
    ringing: Option<Ringing>,
    /// The shortest time in which the server has answered a write.
    round_trip: Option<Duration>,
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

    /// Call this when a `WAIT` with this timeout is sent.
    pub(super) fn set(&mut self, now: Tick, timeout: Duration) {
        let last_at = now + timeout + LAST_DELAY;
        self.ringing = Some(Ringing {
            at: (self.round_trip).map_or(last_at, |it| last_at.min(now + it + FIRST_INTERVAL)),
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

    pub(super) fn handle_reply(&mut self) {
        self.ringing = None;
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
}
