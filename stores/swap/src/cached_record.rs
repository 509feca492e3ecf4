//! What one client knows about the record of a lock: its last state, when its entries end, and
//! whether a request must hear of a change.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use tenure_client::engine::StoreError;

use crate::format::{Entry, Stored, Timer, find};
use crate::place::Place;
use crate::race::Race;
use crate::store::{Loaded, Occupant};
use crate::time::{Moment, micros};

/// Waiters try again when the lease of the holder ends, and by default every 10 s.
const TIME_FOR_NEXT_ATTEMPT: Duration = Duration::from_secs(20);

/// A holder starts no watch until its last command is this old.
const SHORT_HOLD: Duration = Duration::from_millis(100);

#[derive(Clone, Default)]
pub(crate) struct CachedRecord<V> {
    pub(crate) version: V,
    pub(crate) revision: u64,
    /// Whether the store has a record.
    pub(crate) exists: bool,
    pub(crate) stored: Stored,
    /// A holder that is another program.
    pub(crate) foreign: Option<Entry>,
    /// The end of each entry, by its write id.
    pub(crate) ends: BTreeMap<u64, End>,
    /// When each waiter began to wait. If that is uncertain, this is the earliest possible time, so
    /// that nobody overtakes the waiter.
    pub(crate) joined_at: BTreeMap<Arc<[u8]>, Moment>,
    /// When this state was last known to be current.
    pub(crate) confirmed_at: Option<Moment>,
    /// The tokens of this client among the holders.
    pub(crate) own_holders: Vec<Vec<u8>>,
    /// The tokens of this client in the queue.
    pub(crate) own_waiters: Vec<Vec<u8>>,
    /// The place of this client's first waiter at the last attempt.
    pub(crate) place: Option<Place>,
    /// The tokens that held the lock at the last attempt, if that attempt was refused.
    pub(crate) awaited: Option<Vec<Vec<u8>>>,
    /// A request that still waits makes its next attempt before this time.
    awaited_until: Moment,
    /// When the last refused request stops needing a watch. That request might not be waiting.
    watched_until: Option<Moment>,
    /// Whether the last attempt was that of a fair request.
    pub(crate) is_fair: bool,
    pub(crate) race: Race,
    /// Whether a gap has kept the last attempt from joining the queue.
    pub(crate) lacks_place: bool,
    /// Since when a gap has postponed the commands of this client.
    pub(crate) postponed_since: Option<Moment>,
    /// Whether a change affects one of this client's tokens, and its request is not notified yet.
    pub(crate) has_news: bool,
}

/// When an entry ends.
#[derive(Clone, Copy)]
pub(crate) struct End {
    /// The entry has certainly ended at this time.
    pub(crate) at: Moment,
    /// The end according to the entry's timer. This is only reported to callers.
    estimate: Moment,
    /// Whether this client wrote the entry. If so, it knows the end without querying the timer.
    is_own: bool,
    /// An early estimate of the end: when the client last saw the record without this entry,
    /// plus the entry's duration.
    earliest: Moment,
    /// Whether the entry has probably ended.
    is_overdue: bool,
}

impl End {
    /// Returns the end of an entry whose write id is new to this client. The holder started
    /// counting the duration before `now`, so it stops relying on the entry before this end.
    fn after(now: Moment, entry: &Entry) -> End {
        let at = now + entry.duration();
        End {
            at,
            estimate: at,
            is_own: false,
            earliest: at,
            is_overdue: false,
        }
    }

    /// Returns the end of an entry that this client creates now.
    pub(crate) fn of_own(now: Moment, entry: &Entry) -> End {
        End {
            is_own: true,
            ..End::after(now, entry)
        }
    }

    /// Returns the likely time that is left. It is 0 only if the entry has certainly ended.
    pub(crate) fn left(self, now: Moment) -> Duration {
        let is_useful = now < self.estimate && self.estimate < self.at;
        let end = if is_useful { self.estimate } else { self.at };
        end.saturating_since(now)
    }
}

impl<V> CachedRecord<V> {
    /// Updates the cache with a state that was received at `now`. `is_prompt` means that the state
    /// was written just before `now`.
    pub(crate) fn load(
        &mut self,
        loaded: Loaded<V>,
        now: Moment,
        is_prompt: bool,
    ) -> Result<(), StoreError> {
        let stored = loaded.bytes.as_deref().map(Stored::from_bytes);
        self.stored = stored.transpose()?.unwrap_or_default();
        self.version = loaded.version;
        self.exists = loaded.bytes.is_some();
        self.set_revision(loaded.revision);

        // The holders in the record count only while other programs see Tenure as the holder.
        if !matches!(loaded.occupant, Occupant::Tenure) {
            self.stored.holders.clear();
        }
        self.foreign = match loaded.occupant {
            Occupant::Other(foreign) => Some(Entry {
                value: foreign.name,
                write_id: foreign.write_id,
                duration_us: micros(foreign.lease),
                timer: foreign.timer,
                ..Entry::default()
            }),
            Occupant::Nobody | Occupant::Tenure => None,
        };

        // The duration of an entry counts from when this client first received its write id. So
        // an entry that is already known keeps its end (rule S27).
        let previous_look = self.confirmed_at.replace(now).unwrap_or(Moment::LONG_AGO);
        for entry in self.stored.entries().chain(&self.foreign) {
            let end = End {
                earliest: previous_look + entry.duration(),
                ..End::after(now, entry)
            };
            self.ends.entry(entry.write_id).or_insert(end);
        }

        // A waiter's age was stored at the time of its write. If that time is not known, assume
        // the earliest one, so that nobody overtakes the waiter.
        let written_at = if is_prompt { now } else { previous_look };
        for waiter in &self.stored.queue {
            if !self.joined_at.contains_key(&*waiter.value) {
                let joined_at = (written_at - waiter.waited()).max(Moment::LONG_AGO);
                self.joined_at.insert(waiter.value[..].into(), joined_at);
            }
        }

        self.has_news |= self.forget_removed_entries();
        Ok(())
    }

    pub(crate) fn set_revision(&mut self, revision: u64) {
        if revision != 0 {
            self.revision = revision;
        }
    }

    /// Forgets the entries that are no longer in the record. Returns whether a holder or a waiter
    /// of this client was among them.
    pub(crate) fn forget_removed_entries(&mut self) -> bool {
        self.forget_times_of_removed_entries();

        // A waiter whose turn has come is among the holders.
        let Stored { holders, queue, .. } = &self.stored;
        for waiter in &self.own_waiters {
            if find(holders, waiter).is_some() {
                self.has_news = true;
                break;
            }
        }

        let own_count = self.own_holders.len() + self.own_waiters.len();
        let tokens = BTreeSet::from_iter(holders.iter().map(|holder| &holder.value[..]));
        self.own_holders.retain(|own| tokens.contains(&own[..]));
        self.own_waiters.retain(|own| find(queue, own).is_some());
        self.own_holders.len() + self.own_waiters.len() < own_count
    }

    fn forget_times_of_removed_entries(&mut self) {
        // Each entry has one item in `ends`. If there are no extra items, no entry was removed.
        if self.ends.len() <= self.entries().count() {
            return;
        }

        let write_ids = BTreeSet::from_iter(self.entries().map(|entry| entry.write_id));
        self.ends.retain(|id, _| write_ids.contains(id));
        let waiters = BTreeSet::from_iter(self.stored.queue.iter().map(|waiter| &waiter.value[..]));
        self.joined_at.retain(|token, _| waiters.contains(&**token));
    }

    /// Returns the entries of the record, and that of a holder that is another program.
    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.stored.entries().chain(&self.foreign)
    }

    pub(crate) fn end(&self, entry: &Entry) -> End {
        self.ends[&entry.write_id]
    }

    pub(crate) fn is_running(&self, entry: &Entry, now: Moment) -> bool {
        self.end(entry).at > now
    }

    /// Returns whether the lease of any holder may still run at this time.
    pub(crate) fn is_held(&self, at: Moment) -> bool {
        let mut holders = self.stored.holders.iter().chain(&self.foreign);
        holders.any(|holder| self.is_running(holder, at))
    }

    /// Returns the holder that is another program, unless its lease has ended.
    pub(crate) fn foreign_holder(&self, now: Moment) -> Option<&Entry> {
        (self.foreign.as_ref()).filter(|entry| self.is_running(entry, now))
    }

    /// Returns the write ids and the timers of the entries that may have ended without this client
    /// knowing.
    pub(crate) fn timers_to_ask(&self, now: Moment) -> impl Iterator<Item = (u64, Timer)> {
        let entries = self.stored.entries().chain(&self.foreign);
        entries
            .filter(move |entry| self.is_running(entry, now) && !self.end(entry).is_own)
            .filter_map(|entry| Some((entry.write_id, entry.timer?)))
    }

    /// Records what the store has said about the timer of an entry.
    pub(crate) fn set_time_left(
        &mut self,
        write_id: u64,
        left: Duration,
        is_overdue: bool,
        now: Moment,
    ) {
        if let Some(end) = self.ends.get_mut(&write_id) {
            end.estimate = now + left;
            end.is_overdue = is_overdue && now >= end.earliest;
            if left.is_zero() {
                end.at = end.at.min(now);
            }
        }
    }

    /// Returns whether all leases have probably ended.
    pub(crate) fn is_overdue(&self, now: Moment) -> bool {
        let mut holders = self.stored.holders.iter().chain(&self.foreign);
        holders.all(|holder| self.end(holder).is_overdue || !self.is_running(holder, now))
    }

    pub(crate) fn holder_tokens(&self) -> Vec<Vec<u8>> {
        let holders = self.stored.holders.iter().chain(&self.foreign);
        holders.map(|holder| holder.value.clone()).collect()
    }

    /// Records an attempt. The engine is not notified when a request stops waiting: it only sees
    /// that the attempts stop.
    pub(crate) fn handle_attempt(&mut self, now: Moment, is_fair: bool, is_refused: bool) {
        self.race.wake_at = None;
        match &self.stored.holders[..] {
            _ if !is_refused => self.race.handle_grant(now),
            [one] if !is_fair && self.awaited.is_none() => self.race.note_holder(now, &one.value),
            _ => {}
        }
        self.is_fair = is_fair;
        self.awaited = is_refused.then(|| self.holder_tokens());
        self.watched_until = is_refused.then(|| now + TIME_FOR_NEXT_ATTEMPT);
        self.lacks_place = false;
        let holders = self.stored.holders.iter().chain(&self.foreign);
        let lease_end = holders
            .map(|holder| self.end(holder).at)
            .fold(now, Moment::max);
        self.awaited_until = lease_end + TIME_FOR_NEXT_ATTEMPT;
        let mut queue = self.stored.queue.iter();
        let ahead = queue.position(|waiter| self.own_waiters.contains(&waiter.value));
        self.place = ahead.map(|ahead| Place::new(ahead, now, self.place));
    }

    /// Ends the watch for a refused request whose attempts have stopped. Returns whether to wake
    /// that request: if it still waits, its next attempt keeps the watch.
    pub(crate) fn expire_watch(&mut self, now: Moment) -> bool {
        !self.has_own_entry() && self.watched_until.take_if(|end| *end <= now).is_some()
    }

    fn has_own_entry(&self) -> bool {
        !self.own_holders.is_empty() || !self.own_waiters.is_empty()
    }

    /// Returns whether a request of this client holds the lock or waits for it.
    pub(crate) fn is_in_use(&self, now: Moment) -> bool {
        let mut entries = self
            .stored
            .holders
            .iter()
            .chain(&self.stored.queue)
            .chain(&self.foreign);
        (self.has_own_entry() || self.awaited.is_some() && now < self.awaited_until)
            && entries.any(|entry| self.is_running(entry, now))
    }

    /// Returns whether the lock must be watched. For a short hold, a watch would only echo this
    /// client's own writes. The limit for a short hold grows with `batch_time`, the duration of the
    /// last batch, because that batch may have delayed the release.
    pub(crate) fn needs_watch(&self, now: Moment, batch_time: Duration) -> bool {
        let is_new = self
            .confirmed_at
            .is_some_and(|at| now < at + SHORT_HOLD.max(3 * batch_time));
        let is_short_hold = is_new && !self.is_fair && self.awaited.is_none();
        let is_wanted = self.has_own_entry() || self.watched_until.is_some();
        is_wanted && self.is_in_use(now) && !is_short_hold && !self.is_far_back()
    }

    /// Returns whether this client is not a holder, and is too far back in the queue to watch.
    pub(crate) fn is_far_back(&self) -> bool {
        let only_waits = self.own_holders.is_empty() && !self.own_waiters.is_empty();
        only_waits && self.is_fair && self.place.is_some_and(|place| !place.needs_watch())
    }

    /// Delays the wake-up of a plain waiter after a change of the holder. Readers wake it at once,
    /// because it must join the queue behind them.
    fn follow_race(&mut self, now: Moment, random: impl FnOnce() -> u64) {
        let is_plain = !self.is_fair && self.foreign.is_none();
        let Some(awaited) = self.awaited.as_ref().filter(|_| is_plain) else {
            return;
        };
        let holders = self.holder_tokens();
        match &self.stored.holders[..] {
            _ if holders == *awaited => return,
            [] => self.race.handle_release(now, random()),
            [one] if !one.sharing().is_shared() => {
                if awaited.is_empty() {
                    self.race.handle_grant(now);
                }
                self.race.note_holder(now, &one.value);
                // The waiter's own timer is set for the lease of an earlier holder.
                self.race.wake_at = Some(self.end(one).at);
            }
            _ => return,
        }
        self.awaited = Some(holders);
    }

    /// Returns whether a waiter may still need its delayed wake-up.
    pub(crate) fn awaits_wake(&self, now: Moment) -> bool {
        self.race.wake_at.is_some() && now < self.awaited_until
    }

    /// Returns whether this client's requests must check the lock again, and clears that flag.
    ///
    /// A renewal wakes no request. A waiter in the queue is woken only at its turn, because each of
    /// its attempts is a write.
    pub(crate) fn take_news(&mut self, now: Moment, random: impl FnOnce() -> u64) -> bool {
        self.follow_race(now, random);
        let is_due = self.race.wake_at.take_if(|at| *at <= now).is_some();
        let has_chance = self.awaited.as_ref().is_some_and(|awaited| {
            let holders = self.holder_tokens();
            let first = self.stored.queue.first();
            let is_first = first.is_some_and(|first| self.own_waiters.contains(&first.value));
            if self.own_waiters.is_empty() {
                holders != *awaited
            } else {
                is_first && holders.len() < awaited.len()
            }
        });
        if is_due || has_chance {
            self.awaited = None;
            self.has_news = true;
        }
        mem::take(&mut self.has_news)
    }
}
