//! Executes operations on a copy of a record, and says what to write.
//!
//! [`Record`] needs end times. So each operation converts the durations to end times, and
//! afterwards converts new end times back.

use std::collections::VecDeque;
use std::mem;
use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::engine::{
    Action, AfterRelease, Bytes, Command, Reply, ResultChange, StoreError, TokenFactory, Waiter,
};
use tenure_core::config::Sharing;
use tenure_core::fence::DAY_US;
use tenure_core::record::{HolderEntry, QueueEntry, Record};

use crate::cached_record::{CachedRecord, End};
use crate::format::{Entry, Stored, find};
use crate::gaps;
use crate::operation::{Operation, Output};
use crate::store::{Holders, Write};
use crate::time::{Moment, WallTime, micros};

const MILLISECOND: Duration = Duration::from_millis(1);
const DAY: Duration = Duration::from_micros(DAY_US);
/// The time for [`Record`] is at least this long after the epoch, so that every waiter has begun
/// to wait after the epoch.
const MIN_TIME_SINCE_EPOCH: Duration = DAY.saturating_mul(365);

/// A waiter's entry lasts one extra waiter lease for every this many waiters ahead of it. This
/// saves writes, each of which is sent to all waiters. The waiter renews its entry only during the
/// last waiter lease or the last quarter of the duration, whichever is longer.
const WAITERS_PER_EXTRA_LEASE: usize = 3;
/// This limits how long dead waiters stay in the queue.
const MAX_EXTRA_LEASES: usize = 11;

/// What a client will know about a record once its write has succeeded.
pub(crate) struct Draft<'a, V> {
    pub(crate) cached: CachedRecord<V>,
    now: Moment,
    /// How long ago the operations were started.
    delay: Duration,
    /// `now` as Unix time, from which fences are made. For everything else, [`Record`] would work
    /// with any value.
    wall_time: WallTime,
    /// The wall time before it was adjusted to the last fence.
    real_wall_time: WallTime,
    random: &'a (dyn Fn() -> u64 + Sync),
}

impl<'a, V: Clone> Draft<'a, V> {
    pub(crate) fn new(
        cached: CachedRecord<V>,
        now: Moment,
        delay: Duration,
        wall_time: WallTime,
        random: &'a (dyn Fn() -> u64 + Sync),
    ) -> Draft<'a, V> {
        // `Record` refuses a fence that is more than a day ahead. But a wrong clock of one client
        // must not keep the others out.
        let least = WallTime::from_micros(cached.stored.fence.unwrap_or(0)) - DAY;
        Draft {
            cached,
            now,
            delay,
            wall_time: wall_time
                .max(least)
                .max(WallTime::EPOCH + MIN_TIME_SINCE_EPOCH),
            real_wall_time: wall_time,
            random,
        }
    }

    pub(crate) fn apply(&mut self, operation: Operation<'_>) -> Result<Output, StoreError> {
        let before = self.record();
        let time = self.wall_time.as_micros();

        Ok(match operation {
            Operation::Execute(command) => Output::Reply(self.execute(&before, command)),
            Operation::Inspect => {
                let mut info = before.inspect(time);
                // Callers see that the leases have probably ended, even before that is certain.
                // Zero means only that, so a short estimate must not be rounded down to it.
                if self.cached.is_overdue(self.now) {
                    info.remaining = info.remaining.and(Some(Duration::ZERO));
                } else {
                    info.remaining = info.remaining.map(|left| left.max(MILLISECOND));
                }
                Output::Info(info, before.inspect_queue(time))
            }
            Operation::ForceRelease { .. } if self.cached.foreign_holder(self.now).is_some() => {
                let advice = "stop the program that holds this lock";
                let text = "it is not Tenure, and would not notice a forced release";
                return Err(StoreError::advised(StoreFault::Unsupported, advice, text));
            }
            Operation::ForceRelease {
                released_by,
                expected_token,
            } => {
                let mut record = before.clone();
                let removed = record.force_release(time, released_by, expected_token);
                self.store(&before, record, &[]);
                Output::Bytes(removed)
            }
            Operation::ReadResult => Output::Bytes(self.result().map(Bytes::from)),
            Operation::ChangeResult(ResultChange { token, value, .. }) => {
                // A change with a token needs the lock. One without a token needs a stored result.
                let is_changed = match token {
                    Some(token) => before.is_exclusive_holder(token),
                    None => self.result().is_some(),
                };
                if is_changed {
                    let entry = |(value, keep): &(Bytes, _)| {
                        self.new_entry(value, *keep, Sharing::Exclusive)
                    };
                    self.cached.stored.result = value.as_ref().map(entry);
                }
                Output::Changed(is_changed)
            }
        })
    }

    fn result(&self) -> Option<&[u8]> {
        let result = self.cached.stored.result.as_ref()?;
        (self.cached.is_running(result, self.now)).then_some(&result.value)
    }

    /// Executes a command on the copy.
    fn execute(&mut self, before: &Record, command: &Command<'_>) -> Reply {
        let mut command = *command;
        let mut waiter_token = waiter_of(&mut command).map(|(tokens, waiter)| {
            let token = tokens.waiter_token().as_bytes().to_vec();
            self.adjust_age(&token, waiter);
            token
        });

        let mut record = before.clone();
        let reply = record.execute(self.wall_time.as_micros(), &command);
        let granted_token = match (&reply, command.action) {
            (
                Reply::Granted { .. },
                Action::Acquire { attempt, .. }
                | Action::Swap {
                    new_attempt: attempt,
                    ..
                },
            ) => Some(command.tokens.token(attempt).as_bytes().to_vec()),
            _ => None,
        };
        if matches!(reply, Reply::Failed { .. }) {
            waiter_token = None;
        }

        // A write would disturb the renewals of another program, so waiters do not queue behind it.
        if self.cached.foreign_holder(self.now).is_none() {
            // A grant always restarts its entry's duration. A waiter restarts its entry only when
            // it is about to expire, because every write is sent to all waiters.
            let is_due = |token: &&[u8]| {
                let entry = find(&self.cached.stored.queue, token);
                entry.is_none_or(|it| {
                    self.cached.end(it).left(self.now) <= it.turn_length().max(it.duration() / 4)
                })
            };
            let restarted = [
                granted_token.as_deref(),
                waiter_token.as_deref().filter(is_due),
            ];
            self.store(before, record, &restarted);

            // Other clients use `started_at_us` to detect a late renewal, and leave a gap for it.
            let mut holders = self.cached.stored.holders.iter_mut();
            let own = holders.find(|it| Some(&it.value) == granted_token.as_ref());
            debug_assert_eq!(own.is_some(), granted_token.is_some(), "a grant is written");
            if let Some(own) = own {
                own.started_at_us = command
                    .is_renewed
                    .then(|| (self.real_wall_time - self.delay).as_micros());
            }
        }

        // Remember what this client holds and waits for. That decides what it watches, and which
        // changes wake its requests.
        let cached = &mut self.cached;
        for (own, token) in [
            (&mut cached.own_holders, granted_token),
            (&mut cached.own_waiters, waiter_token),
        ] {
            own.extend(token.filter(|token| !own.contains(token)));
        }
        // Skip the scan after a renewal: it removes no token, and a batch can renew every holder.
        let is_renewal = matches!(
            (command.action, &reply),
            (Action::Swap { old_attempt, new_attempt }, Reply::Granted { .. })
                if old_attempt == new_attempt
        );
        if !is_renewal {
            cached.forget_removed_entries();
        }
        if let Action::Acquire { queue, .. } = command.action {
            let is_fair = queue.is_some();
            let is_refused = matches!(reply, Reply::Refused(_));
            cached.handle_attempt(self.now, is_fair, is_refused);
        }
        reply
    }

    /// Sets the age by which [`Record`] places a waiter of this client in the queue.
    fn adjust_age(&mut self, token: &[u8], waiter: &mut Waiter) {
        // Clients know the ages of other waiters only roughly. So once a waiter has a place, its
        // age does not move it.
        match find(&self.cached.stored.queue, token) {
            Some(entry) if self.cached.is_running(entry, self.now) => {
                waiter.waited = Duration::ZERO;
            }
            _ => {
                self.cached.joined_at.remove(token);
                waiter.waited += self.delay;
            }
        }
    }

    /// Returns the record with end times.
    fn record(&self) -> Record {
        let cached = &self.cached;
        let stored = &cached.stored;
        let until = |entry: &Entry| {
            if entry.is_endless() {
                WallTime::NEVER
            } else {
                self.wall_time + cached.end(entry).left(self.now)
            }
        };
        let holder = |entry: &Entry| HolderEntry {
            token: (&entry.value).into(),
            until: until(entry).as_micros(),
            sharing: entry.sharing(),
        };

        // Keep the stored order: make each waiter older than the one behind it.
        let mut least_age = Duration::ZERO;
        let mut queue = Vec::from_iter(stored.queue.iter().rev().map(|entry| {
            let joined_at = cached.joined_at.get(&*entry.value);
            let own_age = joined_at.map_or(Duration::ZERO, |at| self.now.saturating_since(*at));
            let age = own_age.min(MIN_TIME_SINCE_EPOCH / 2).max(least_age);
            least_age = age + Duration::from_micros(1);
            QueueEntry {
                token: (&entry.value).into(),
                joined_at: (self.wall_time - age).as_micros(),
                until: until(entry).as_micros(),
                lease: entry.turn_length(),
                sharing: entry.sharing(),
            }
        }));
        queue.reverse();

        Record {
            holders: match cached.foreign_holder(self.now) {
                Some(foreign) => vec![holder(foreign)],
                None => self.current_holders().iter().map(holder).collect(),
            },
            shared_fence: stored.shared_fence,
            queue,
            fence: stored.fence,
            force_release_marker: (stored.marker.as_ref())
                .map(|marker| ((&marker.value).into(), until(marker).as_micros())),
        }
    }

    /// Returns the holders, or none if all their leases have ended. Other programs may then take
    /// the lock, so these leases must not be renewed.
    fn current_holders(&self) -> &[Entry] {
        let holders = &self.cached.stored.holders;
        let is_running = |holder| self.cached.is_running(holder, self.now);
        if holders.iter().any(is_running) {
            holders
        } else {
            &[]
        }
    }

    /// Converts a changed record back to its stored form. An entry keeps its write id if its end
    /// has not changed, and its token is not in `restarted`.
    ///
    /// Comparing the ends is not enough to detect a renewal. If this client just read the entry,
    /// the new end can equal the end that it assumed.
    fn store(&mut self, before: &Record, mut after: Record, restarted: &[Option<&[u8]>]) {
        if after == *before && !has_restarted_entry(&after, restarted) {
            return;
        }

        let gap_time = gaps::time_to_outlast(&self.cached, self.real_wall_time);
        let old = mem::take(&mut self.cached.stored);
        let mut stored = Stored {
            result: old.result,
            fence: after.fence,
            shared_fence: after.shared_fence,
            ..Stored::default()
        };

        // Each search removes what it finds, so the next one ends near the front.
        let mut earlier = VecDeque::from_iter(&before.holders);
        let mut old_holders = VecDeque::from(old.holders);
        for holder in &after.holders {
            let is_restarted = restarted.contains(&Some(&holder.token[..]));
            let index = earlier.iter().position(|it| *it == holder);
            let is_same = index.and_then(|at| earlier.remove(at)).is_some() && !is_restarted;
            let entry = match take_entry(&mut old_holders, &holder.token) {
                Some(entry) if is_same => entry,
                _ => self.new_entry(&holder.token, self.time_until(holder.until), holder.sharing),
            };
            stored.holders.push(entry);
        }

        // The record stores the order of the waiters, and not the times at which they joined.
        after.queue.sort_by_key(|waiter| waiter.joined_at);
        // The order hardly changes, so each search ends near the front.
        let mut old_queue = VecDeque::from(old.queue);
        for (place, waiter) in after.queue.iter().enumerate() {
            let is_restarted = restarted.contains(&Some(&waiter.token[..]));
            let entry = match take_entry(&mut old_queue, &waiter.token) {
                Some(entry) if !is_restarted => entry,
                _ => self.new_waiter(waiter, place, gap_time),
            };
            stored.queue.push(entry);
        }

        stored.marker = match after.force_release_marker {
            marker if marker == before.force_release_marker => old.marker,
            Some((text, until)) => {
                Some(self.new_entry(&text, self.time_until(until), Sharing::Exclusive))
            }
            None => None,
        };
        self.cached.stored = stored;
    }

    /// Converts an end time of [`Record`] to a duration.
    fn time_until(&self, end_us: u64) -> Duration {
        WallTime::from_micros(end_us).saturating_since(self.wall_time)
    }

    /// Returns an entry that starts now. It has no timer yet.
    fn new_entry(&mut self, value: &[u8], duration: Duration, sharing: Sharing) -> Entry {
        let entry = Entry {
            value: value.to_vec(),
            write_id: (self.random)(),
            duration_us: micros(duration),
            max_holders: sharing.is_shared().then(|| sharing.max_holders()),
            ..Entry::default()
        };
        let end = End::of_own(self.now, &entry);
        self.cached.ends.insert(entry.write_id, end);
        entry
    }

    fn new_waiter(&mut self, waiter: &QueueEntry, place: usize, gap_time: Duration) -> Entry {
        let waited = self
            .wall_time
            .saturating_since(WallTime::from_micros(waiter.joined_at));
        let joined_at = self.cached.joined_at.entry(waiter.token[..].into());
        let joined_at = *joined_at.or_insert(self.now - waited);
        let extra_leases = (place / WAITERS_PER_EXTRA_LEASE).min(MAX_EXTRA_LEASES) as u32;
        let duration = waiter.lease + gap_time.max(waiter.lease * extra_leases);
        Entry {
            waited_us: micros(self.now.saturating_since(joined_at)),
            turn_us: (duration > waiter.lease).then_some(micros(waiter.lease)),
            ..self.new_entry(&waiter.token, duration, waiter.sharing)
        }
    }

    /// Removes what has ended, and returns the write that replaces `old`. Its `bytes` are still
    /// empty, because entries need timers first.
    pub(crate) fn finish<'k>(
        &mut self,
        key: &'k [u8],
        old: &CachedRecord<V>,
        wall_time_allowance: Duration,
    ) -> Write<'k, V> {
        self.cached.stored.holders = self.current_holders().to_vec();
        if self.result().is_none() {
            self.cached.stored.result = None;
        }

        // Other programs do not read the record, so the store must show them who holds the lock.
        let cached = &mut self.cached;
        let now = self.now;
        let time_to_end = |entries: &mut dyn Iterator<Item = &Entry>| {
            let end = entries.map(|entry| cached.end(entry).at).max();
            end.unwrap_or(now).saturating_since(now)
        };
        let holders = match &cached.stored.holders {
            holders if *holders == old.stored.holders => Holders::Same,
            holders if holders.is_empty() => Holders::None,
            holders => Holders::New {
                held_for: time_to_end(&mut holders.iter()),
                tokens: Vec::from_iter(holders.iter().map(|holder| holder.value.clone())),
            },
        };

        // The next fence after a deletion comes from a wall clock, so all wall clocks must have
        // passed this fence first.
        let fence = cached.stored.fence.map(WallTime::from_micros);
        let fence_end = fence.map_or(WallTime::EPOCH, |fence| fence + wall_time_allowance);
        let keep_fence_for = fence_end.saturating_since(self.real_wall_time);
        let keep_for = time_to_end(&mut cached.stored.entries()).max(keep_fence_for);

        // A record that need not be kept is deleted.
        cached.exists = !keep_for.is_zero();
        if !cached.exists {
            cached.stored = Stored::default();
        }
        if holders != Holders::Same {
            cached.foreign = None;
        }
        cached.forget_removed_entries();

        Write {
            key,
            version: old.version.clone(),
            bytes: None,
            holders,
            keep_for,
        }
    }
}

/// Returns the waiter that a command adds to the queue.
fn waiter_of<'a, 'b>(command: &'b mut Command<'a>) -> Option<(TokenFactory<'a>, &'b mut Waiter)> {
    match &mut command.action {
        Action::Acquire { queue, .. } => Some((command.tokens, queue.as_mut()?.waiter.as_mut()?)),
        Action::Release {
            after_release: AfterRelease::HandOver { next_request, .. },
            ..
        } => (next_request.as_mut()).map(|(tokens, waiter)| (*tokens, waiter)),
        _ => None,
    }
}

/// Returns whether the token of a holder or a waiter is among `restarted`.
fn has_restarted_entry(record: &Record, restarted: &[Option<&[u8]>]) -> bool {
    let holders = record.holders.iter().map(|holder| &holder.token[..]);
    let waiters = record.queue.iter().map(|waiter| &waiter.token[..]);
    holders
        .chain(waiters)
        .any(|token| restarted.contains(&Some(token)))
}

/// Removes the first entry with this token, and returns it.
fn take_entry(queue: &mut VecDeque<Entry>, token: &[u8]) -> Option<Entry> {
    let index = queue.iter().position(|entry| entry.value == token)?;
    queue.remove(index)
}
