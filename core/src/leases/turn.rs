//! Keeps a process from passing a lock on among its own requests for ever (S28).
//!
//! The attempt of the next local waiter travels with the release, so no other process finds the
//! lock free. After a *turn* of such hand-overs, that attempt waits for a few round trips.
//!
//! So does the attempt of a loop that drops its guard and asks again at once.

use core::time::Duration;

use super::{LeaseId, LeaseTable, queue};
use crate::time::{Tick, micros};

/// A rival needs one and a half round trips to hear of the release and to get its attempt to the
/// store.
const ROUND_TRIPS_PER_PAUSE: u64 = 4;
/// Timers and notifications are not more precise than this.
const MIN_PAUSE_US: u64 = 4_000;
const MAX_PAUSE_US: u64 = 1_000_000;
/// The length of a turn beside rivals, in pauses. It doubles after each pause that nobody has used.
const SHORTEST_TURN: u8 = 5;
/// A client without rivals loses one part in 29 of its time.
const LONGEST_TURN: u8 = 28;
/// How often a pause is put off for a waiter whose time is nearly up. In an overloaded queue there
/// always is one.
const MAX_POSTPONEMENTS: u8 = 16;
/// A loop whose holds are shorter does no work, and never pauses.
const MIN_WORK: Duration = Duration::from_millis(1);

/// A holder that has ended without a local waiter. Its turn passes to a request that comes
/// before its release is confirmed.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastHolder {
    id: LeaseId,
    has_worked: bool,
}

/// The time for which this process has had a lock. Each request inherits it from the one before.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    /// In the future during the pause before the turn.
    began_at: Tick,
    pause_us: u32,
    /// In pauses. 0 if there is no turn.
    length: u8,
    postponements: u8,
}

impl Default for Turn {
    fn default() -> Turn {
        Turn {
            began_at: Tick::ZERO,
            pause_us: 0,
            length: 0,
            postponements: 0,
        }
    }
}

impl Turn {
    /// Returns the turn after a grant that took `round_trip`. A request that has met a rival
    /// begins a new one.
    pub(super) fn after_grant(self, now: Tick, round_trip: Duration, has_met_rival: bool) -> Turn {
        let pause_us = micros(round_trip).saturating_mul(ROUND_TRIPS_PER_PAUSE);
        let pause_us = pause_us.clamp(MIN_PAUSE_US, MAX_PAUSE_US) as u32;
        if has_met_rival || self.length == 0 {
            return Turn {
                began_at: now,
                pause_us,
                length: if has_met_rival {
                    SHORTEST_TURN
                } else {
                    LONGEST_TURN
                },
                postponements: 0,
            };
        }
        // An average, so that one slow reply does not cause a long pause.
        Turn {
            pause_us: (self.pause_us * 3 + pause_us.min(self.pause_us * 2)) / 4,
            ..self
        }
    }

    fn after_pauses(&self, start: Tick, count: u8) -> Tick {
        let time_us = u64::from(self.pause_us) * u64::from(count);
        Tick::from_micros(start.as_micros().saturating_add(time_us))
    }
}

impl LeaseTable {
    /// Call this when a holder leaves a local queue without a successor.
    pub(super) fn note_last_holder(&mut self, now: Tick, index: u32) {
        let slot = &self.slots[index as usize];
        let granted_at = slot.lease.granted_at();
        let has_worked = granted_at.is_some_and(|at| at + MIN_WORK <= now);
        if (has_worked || slot.last_seen.is_some()) && !slot.lease.is_fair() {
            let id = self.id(index);
            let [a, b, c, _] = self.last_holders;
            self.last_holders = [Some(LastHolder { id, has_worked }), a, b, c];
        }
    }

    /// Starts a new request as if it had been queued behind the holder that is releasing its lock.
    /// Returns `false` if there is none.
    pub(super) fn follow_last_holder(&mut self, now: Tick, index: u32) -> bool {
        // The only request of its table has nobody to follow.
        if self.len() == 1 {
            return false;
        }
        let key = &self.slots[index as usize].key;
        let with_key =
            |last: &LastHolder| Some((*last, self.slot(last.id).filter(|it| it.key == *key)?));
        let Some((last, holder)) = self.last_holders.iter().flatten().find_map(with_key) else {
            return false;
        };
        // Only the turn is inherited, because the request has not found the lock taken.
        let turn = holder.last_seen.as_ref().map_or_default(|it| it.turn);
        let slot = &mut self.slots[index as usize];
        slot.last_seen.get_or_insert_default().turn = turn;
        // A pause would end a short wait, although nobody else may want the lock.
        let has_time = slot.lease.wait_end() > Some(turn.after_pauses(now, 2));
        self.start_first(now, index, last.has_worked && has_time);
        true
    }

    /// Starts the request that has become first in its queue, at once or after a pause.
    #[inline(never)] // Inlining would slow down locks without waiters.
    pub(super) fn start_first(&mut self, now: Tick, first: u32, follows_holder: bool) {
        let slot = &self.slots[first as usize];
        // The store's own queue gives every process its turn.
        let mut turn = match &slot.last_seen {
            Some(last_seen) if !slot.lease.is_fair() => last_seen.turn,
            _ => Turn::default(),
        };

        // At the end of a turn, pause so that other processes find the lock free (rule S28). A
        // waiter whose time is nearly up puts the pause off.
        let is_over = turn.length > 0 && turn.after_pauses(turn.began_at, turn.length) <= now;
        if follows_holder && is_over && self.has_rivals {
            let near = turn.after_pauses(now, 2);
            let mut ends = queue::requests(&self.slots, first).filter_map(|it| it.lease.wait_end());
            if turn.postponements < MAX_POSTPONEMENTS && ends.any(|end| end <= near) {
                turn.postponements += 1;
            } else {
                turn.began_at = turn.after_pauses(now, 1);
                turn.length = LONGEST_TURN.min(2 * turn.length);
                turn.postponements = 0;
            }
        }

        let slot = &mut self.slots[first as usize];
        if let Some(last_seen) = &mut slot.last_seen {
            last_seen.turn = turn;
        }
        slot.lease.start_attempts_at(now, turn.began_at);
    }
}
