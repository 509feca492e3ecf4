//! When a plain waiter tries to take a lock that has become free.
//!
//! Every waiter sees a release at the same time. If all of them wrote, one would win, and the store
//! would work through the other writes before the winner's release. So a waiter draws one of as
//! many slots as it has lately seen different holders, and makes no attempt if its watch shows a
//! new holder before that slot.
//!
//! The delay depends on what all waiters see, and not on a waiter's own luck. With an ordinary
//! back-off, the winners would keep winning.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use tenure_core::names::Token;

use crate::time::Moment;

/// These slots have no delay, so a few clients never wait.
const FREE_SLOTS: u32 = 3;
const MAX_HOLDERS: usize = 64;
/// An older holder says nothing about the crowd.
const MAX_AGE: Duration = Duration::from_mins(1);
/// No lock stays free for longer than this while a client waits for it.
const MAX_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Default)]
pub(crate) struct Race {
    /// When the last holders were seen, and the hashes of their labels. The newest is first.
    holders: VecDeque<(Moment, u64)>,
    /// The shortest round in which this client has lost a race.
    round_time: Option<Duration>,
    released_at: Moment,
    /// When to wake the waiter.
    pub(crate) wake_at: Option<Moment>,
}

impl Race {
    pub(crate) fn handle_loss(&mut self, round_time: Duration) {
        self.round_time = Some(round_time.min(self.round_time.unwrap_or(Duration::MAX)));
    }

    pub(crate) fn handle_release(&mut self, now: Moment, random: u64) {
        self.holders.retain(|(seen_at, _)| now < *seen_at + MAX_AGE);
        let slots = BTreeSet::from_iter(self.holders.iter().map(|it| it.1)).len();
        let slot = (random % slots.max(1) as u64) as u32;
        let delay = self.round_time.unwrap_or_default() * slot.saturating_sub(FREE_SLOTS - 1) / 2;
        self.released_at = now;
        self.wake_at = Some(now + delay.min(MAX_DELAY));
    }

    /// Call this when anybody has taken the free lock.
    pub(crate) fn handle_grant(&mut self, now: Moment) {
        // If the lock has stayed free for long, the crowd is smaller than it was.
        let idle = now.saturating_since(self.released_at);
        if self.round_time.is_some_and(|round| idle > 3 * round) {
            self.holders.truncate(self.holders.len() / 2);
        }
    }

    pub(crate) fn note_holder(&mut self, now: Moment, token: &[u8]) {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        self.holders.truncate(MAX_HOLDERS - 1);
        (self.holders).push_front((now, hasher.hash_one(Token::label_of(token))));
    }
}
