//! How a fair waiter follows its place in the queue.
//!
//! Each write goes to every watch. So while a queue moves fast, only its first waiters watch. The
//! others read the record a few times, and more often as their turn comes nearer.

use std::time::Duration;

use crate::time::Moment;

const WATCHERS_WHILE_MOVING: usize = 8;
/// More waiters watch a slow or stalled queue, because it has few writes. When it speeds up, they
/// keep the lock in use until the others notice.
const WATCHERS_WHILE_STANDING: usize = 32;
/// The assumed time for each turn, until the waiter has measured it.
const SHORT_TURN: Duration = Duration::from_millis(8);
/// A queue counts as fast once it advances this many turns between two attempts. It stops counting
/// as fast at the latest when the estimated time per turn reaches `LONG_TURN`.
const MIN_TURNS: u32 = 8;
const LONG_TURN: Duration = Duration::from_millis(200);

/// A waiter's position in the queue, as seen by an attempt.
#[derive(Clone, Copy)]
pub(crate) struct Place {
    ahead: usize,
    seen_at: Moment,
    /// The time for each turn, if the queue moves fast.
    pace: Option<Duration>,
}

impl Place {
    pub(crate) fn new(ahead: usize, now: Moment, previous: Option<Place>) -> Place {
        let pace = previous.and_then(|previous| {
            let turns = previous.ahead.saturating_sub(ahead) as u32;
            let Some(pace) = previous.pace else {
                return (turns >= MIN_TURNS).then_some(SHORT_TURN);
            };
            // The estimate grows slowly. Otherwise one halt would make waiters late for their
            // turns, which causes the next halt.
            let slower = pace * 3 / 2;
            let pace = match now.saturating_since(previous.seen_at).checked_div(turns) {
                Some(measured) => measured.min(slower),
                None if ahead < WATCHERS_WHILE_STANDING => return None,
                None => slower,
            };
            (pace < LONG_TURN).then_some(pace)
        });
        Place {
            ahead,
            seen_at: now,
            pace,
        }
    }

    pub(crate) fn needs_watch(self) -> bool {
        match self.pace {
            Some(_) => self.ahead < WATCHERS_WHILE_MOVING,
            None => self.ahead < WATCHERS_WHILE_STANDING,
        }
    }

    /// Returns the estimated time until a third of the waiters ahead are gone. Returns `None` if
    /// the waiter needs a watch, or the queue is not moving fast. Each turn counts as at least
    /// `look_time`, so a slow store gets fewer reads.
    pub(crate) fn next_look(self, look_time: Duration) -> Option<Duration> {
        if self.needs_watch() {
            return None;
        }
        let pace = self.pace?;
        Some(pace.max(look_time) * self.ahead as u32 / 3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_store_gets_fewer_looks() {
        let (now, ms) = (Moment::LONG_AGO, Duration::from_millis);
        let place = Place::new(30, now, Some(Place::new(40, now, None)));
        assert_eq!(place.next_look(ms(1)), Some(ms(80)));
        assert_eq!(place.next_look(ms(100)), Some(ms(1_000)));
    }
}
