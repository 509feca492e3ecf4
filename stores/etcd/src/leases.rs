//! Chooses the leases of etcd for timers, marks and records. This module performs no I/O and reads
//! no clock.
//!
//! Somebody may wait for a timer or a mark, so its lease must end soon after it is needed. Nobody
//! waits for a record, so it stays on its lease for as long as possible, whoever has started that.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::time::Duration;

use tenure_core::time::Tick;
use tenure_swap::micros;

/// For each put of a user with a role, etcd 3.5 checks the rights for all keys of the lease.
pub(crate) const MAX_LOCKS_PER_LEASE: usize = 64;
/// How often to call [`Leases::grants_ahead`].
pub(crate) const LOOK_AHEAD_INTERVAL: Duration = Duration::from_millis(500);

const SECOND: Duration = Duration::from_secs(1);
/// With its slack, this is about the longest lease that etcd grants.
const MAX_NEEDED: Duration = Duration::from_secs(7_000_000_000);
/// Timers are started ahead for holds between these lengths. Shorter ones are mostly the turns of
/// waiters. Longer ones are renewed so rarely that most timers would go unused.
const MIN_HOLD_AHEAD: Duration = Duration::from_secs(10);
const MAX_HOLD_AHEAD: Duration = Duration::from_mins(2);
/// Each election restarts all leases. So a lease of this length may never end by itself.
const LONG_LEASE: Duration = Duration::from_hours(1);
/// A lease is overdue this long after its end, so that a usual error of a clock starts no sweep.
const OVERDUE_AFTER: Duration = Duration::from_mins(10);
/// A slow server raises the slack of a timer to at most this.
const MAX_RAISED_SLACK: Duration = Duration::from_secs(5);
/// How many leases of records a client remembers.
const MAX_RECORD_LEASES: usize = 1_024;

/// A reading of both clocks.
#[derive(Clone, Copy)]
pub(crate) struct Now {
    pub(crate) tick: Tick,
    pub(crate) wall_us: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// For a timer, and for the marks and records that it outlasts.
    Timer,
    /// For the timers of places in queues, and for records.
    Waiters,
    /// For records only.
    Records,
    /// Found on a record. It gets no further keys, because its other keys are unknown.
    Found,
}

/// A lease to ask for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grant {
    pub(crate) kind: Kind,
    pub(crate) seconds: u64,
}

/// What a write needs.
#[derive(Clone, Copy)]
pub(crate) struct Needs<'a> {
    pub(crate) lock: &'a [u8],
    /// How long the mark must stay, if it is written.
    pub(crate) mark: Option<Duration>,
    /// How long the record must stay, if it is written.
    pub(crate) record: Option<Duration>,
    /// The lease that the record has now, or 0. `None` if the client has never seen the lock.
    pub(crate) record_lease: Option<u64>,
}

/// The leases of a write. 0 for a key that is not written.
#[derive(Clone, Copy, Default)]
pub(crate) struct Chosen {
    pub(crate) mark: u64,
    pub(crate) record: u64,
}

/// What the caller must get from etcd before it asks again.
pub(crate) enum Missing {
    Lease(Grant),
    /// The time that the lease of the record has left.
    TimeLeft,
    /// The record itself. If it exists after all, a new long lease would stay behind unused.
    Record,
}

/// A key that stands for a lease itself. It is written together with the first use of the lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OwnKey {
    Timer,
    /// From this Unix time on, a sweep looks after the lease.
    Overdue {
        at_us: u64,
    },
}

pub(crate) struct Lease {
    pub(crate) id: u64,
    /// A time before the lease began.
    pub(crate) start: Now,
    pub(crate) length: Duration,
    kind: Kind,
    /// The locks that may have keys on the lease.
    locks: BTreeSet<Vec<u8>>,
    needs_timer_key: bool,
    has_timer_key: bool,
    lacks_overdue_key: bool,
}

/// The leases that a client knows, oldest first, and the locks that it may renew.
#[derive(Default)]
pub(crate) struct Leases {
    known: Vec<Lease>,
    /// The length and the end of each hold.
    held: BTreeMap<Vec<u8>, (Duration, Tick)>,
    /// How long etcd took for the last grant.
    pub(crate) grant_time: Duration,
    /// Lets a short timer outlast its grant and a conflict. It changes only before a grant, so
    /// that the new timer fits.
    least_slack: Duration,
}

/// Returns how much longer than needed a timer runs. It can be used again for this long.
fn slack(needed: Duration) -> Duration {
    (needed / 5).clamp(SECOND, (needed / 1_000).max(10 * SECOND))
}

/// Returns whether a timer with this much time left can stand in for a new, long one.
pub(crate) fn is_reusable(left: Duration, needed: Duration) -> bool {
    needed >= LONG_LEASE && left >= needed && left - needed <= 2 * slack(needed)
}

fn raised_slack(needed: Duration, least: Duration) -> Duration {
    slack(needed).max(least.min(needed))
}

fn length_for_record(needed: Duration) -> Duration {
    needed + (4 * needed).clamp(SECOND, (needed / 5).max(300 * SECOND))
}

impl Grant {
    fn new(kind: Kind, length: Duration) -> Grant {
        let seconds = micros(length).div_ceil(1_000_000);
        Grant { kind, seconds }
    }
}

impl Lease {
    /// Returns for how long the lease certainly runs, `later` after `now`.
    fn left_after(&self, now: Now, later: Duration) -> Duration {
        // The wall clock also counts a pause of a virtual machine.
        let wall_age = Duration::from_micros(now.wall_us.saturating_sub(self.start.wall_us));
        let age = now.tick.saturating_since(self.start.tick).max(wall_age) + later;
        // The margin of a lock does not cover the drift before the lock began.
        self.length.saturating_sub(age + age / 100)
    }

    fn left(&self, now: Now) -> Duration {
        self.left_after(now, Duration::ZERO)
    }

    /// The end of a long timer does not fit, because an election restarts all of its length.
    fn fits_timer(
        &self,
        now: Now,
        later: Duration,
        needed: Duration,
        least_slack: Duration,
    ) -> bool {
        let most = needed + raised_slack(needed, least_slack) + SECOND;
        self.kind == Kind::Timer
            && self.length <= most + slack(needed)
            && (needed..=most).contains(&self.left_after(now, later))
    }

    fn has_room_for(&self, lock: &[u8]) -> bool {
        self.kind != Kind::Found
            && (self.locks.len() < MAX_LOCKS_PER_LEASE || self.locks.contains(lock))
    }

    fn attach(&mut self, lock: &[u8]) -> u64 {
        self.locks.insert(lock.to_vec());
        self.id
    }

    fn is_timer(&self) -> bool {
        matches!(self.kind, Kind::Timer | Kind::Waiters)
    }

    fn missing_keys(&self) -> impl Iterator<Item = (u64, OwnKey)> {
        let timer = (self.needs_timer_key && !self.has_timer_key).then_some(OwnKey::Timer);
        let overdue = self.lacks_overdue_key.then(|| OwnKey::Overdue {
            at_us: self.start.wall_us + micros(self.length + OVERDUE_AFTER),
        });
        timer.into_iter().chain(overdue).map(|key| (self.id, key))
    }
}

impl Leases {
    /// Records a lease that runs for at least `grant.seconds` from `start`.
    pub(crate) fn add(&mut self, start: Now, id: u64, grant: Grant) {
        let length = Duration::from_secs(grant.seconds);
        self.known.push(Lease {
            id,
            start,
            length,
            kind: grant.kind,
            locks: BTreeSet::new(),
            needs_timer_key: false,
            has_timer_key: false,
            lacks_overdue_key: grant.kind != Kind::Found && length >= LONG_LEASE,
        });
    }

    pub(crate) fn knows(&self, id: u64) -> bool {
        id == 0 || self.known.iter().any(|lease| lease.id == id)
    }

    /// Returns for how long a lease certainly runs.
    pub(crate) fn left(&self, now: Now, id: u64) -> Duration {
        let lease = self.known.iter().find(|lease| lease.id == id);
        lease.map_or(Duration::ZERO, |lease| lease.left(now))
    }

    /// Forgets the leases that are of no more use. A timer without its key would seem to have
    /// ended, so the wall clock has no say here.
    pub(crate) fn forget_old(&mut self, now: Tick) {
        let of_records = self.known.iter().filter(|it| !it.is_timer());
        let mut surplus = of_records.count().saturating_sub(MAX_RECORD_LEASES);
        self.known.retain(|lease| {
            let age = now.saturating_since(lease.start.tick);
            let is_useful = match lease.kind {
                Kind::Timer => age <= 2 * raised_slack(lease.length, self.least_slack) + SECOND,
                Kind::Waiters => true,
                _ if surplus == 0 => true,
                _ => {
                    surplus -= 1;
                    false
                }
            };
            age < lease.length && (is_useful || lease.missing_keys().next().is_some())
        });
    }

    /// Forgets all leases, because etcd has lost one.
    pub(crate) fn forget_all(&mut self) {
        self.known.clear();
    }

    /// The next use of a timer writes its key again, because the cluster may have been restored.
    pub(crate) fn handle_reconnect(&mut self) {
        for lease in &mut self.known {
            lease.needs_timer_key = false;
            lease.has_timer_key = false;
        }
    }

    /// Returns the lease of a timer that runs for at least `needed`.
    pub(crate) fn timer(&mut self, now: Now, needed: Duration) -> Result<&Lease, Grant> {
        let lease = self.shortest_timer(now, needed, None)?;
        lease.needs_timer_key = true;
        Ok(lease)
    }

    /// Like [`timer`](Leases::timer), but long enough for many renewals of a place in a queue.
    pub(crate) fn waiter_timer(&mut self, now: Now, needed: Duration) -> Result<&Lease, Grant> {
        let length = needed + (6 * needed).min(60 * SECOND).max(slack(needed));
        let fits = |it: &&mut Lease| {
            it.kind == Kind::Waiters && (needed..=length + SECOND).contains(&it.left(now))
        };
        let lease = self.known.iter_mut().find(fits);
        let lease = lease.ok_or(Grant::new(Kind::Waiters, length))?;
        lease.needs_timer_key = true;
        Ok(lease)
    }

    fn shortest_timer(
        &mut self,
        now: Now,
        needed: Duration,
        lock: Option<&[u8]>,
    ) -> Result<&mut Lease, Grant> {
        let needed = needed.min(MAX_NEEDED);
        (self.known.iter_mut())
            .filter(|it| it.fits_timer(now, Duration::ZERO, needed, self.least_slack))
            .filter(|it| lock.is_none_or(|lock| it.has_room_for(lock)))
            .min_by_key(|it| it.left(now))
            .ok_or_else(|| {
                self.least_slack = (3 * self.grant_time).min(MAX_RAISED_SLACK);
                Grant::new(Kind::Timer, needed + raised_slack(needed, self.least_slack))
            })
    }

    /// Returns the leases for a write.
    pub(crate) fn choose(&mut self, now: Now, needs: Needs<'_>) -> Result<Chosen, Missing> {
        let mut chosen = Chosen::default();
        let mut past_mark = Duration::ZERO;
        if let Some(needed) = needs.mark {
            let timer = self.shortest_timer(now, needed, Some(needs.lock));
            let timer = timer.map_err(Missing::Lease)?;
            chosen.mark = timer.attach(needs.lock);
            past_mark = timer.left(now) + SECOND;
        }
        let Some(needed) = needs.record.map(|it| it.min(MAX_NEEDED)) else {
            return Ok(chosen);
        };
        let length = length_for_record(needed).max(past_mark);
        let missing = match needs.record_lease {
            None if length >= LONG_LEASE => Missing::Record,
            Some(id) if !self.knows(id) => Missing::TimeLeft,
            _ => Missing::Lease(Grant::new(Kind::Records, length)),
        };
        let is_current = |it: &Lease| Some(it.id) == needs.record_lease;
        let lease = (self.known.iter_mut())
            .filter(|it| it.left(now) >= needed)
            // A mark without its record would look like another program.
            .filter(|it| it.id == chosen.mark || it.left(now) >= past_mark)
            .filter(|it| is_current(it) || it.length <= 2 * length && it.has_room_for(needs.lock))
            .min_by_key(|it| (!is_current(it), it.id != chosen.mark, it.left(now)));
        chosen.record = lease.ok_or(missing)?.attach(needs.lock);
        Ok(chosen)
    }

    /// Returns the keys that must be written with the next writes, or before them.
    pub(crate) fn missing_keys(&self) -> Vec<(u64, OwnKey)> {
        self.known.iter().flat_map(Lease::missing_keys).collect()
    }

    pub(crate) fn handle_key_written(&mut self, id: u64, key: OwnKey) {
        for lease in self.known.iter_mut().filter(|lease| lease.id == id) {
            match key {
                OwnKey::Timer => lease.has_timer_key = true,
                OwnKey::Overdue { .. } => lease.lacks_overdue_key = false,
            }
        }
    }

    /// Records a grant or a renewal.
    pub(crate) fn handle_held(&mut self, now: Tick, lock: &[u8], held_for: Duration) {
        if (MIN_HOLD_AHEAD..=MAX_HOLD_AHEAD).contains(&held_for) {
            self.held.insert(lock.to_vec(), (held_for, now + held_for));
        } else {
            self.held.remove(lock);
        }
    }

    /// Records that the mark is deleted, and that the record is deleted or has this lease.
    pub(crate) fn handle_freed(&mut self, lock: &[u8], record_lease: u64) {
        self.held.remove(lock);
        for lease in self.known.iter_mut().filter(|it| it.id != record_lease) {
            lease.locks.remove(lock);
        }
    }

    pub(crate) fn expects_renewals(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns the timers to start now, so that no renewal has to wait for one.
    pub(crate) fn grants_ahead(&mut self, now: Now) -> Vec<Grant> {
        self.held.retain(|_, (_, end)| *end > now.tick);
        // Holds of about the same length share timers.
        let mut holds = BTreeMap::<u64, (Duration, usize)>::new();
        for (needed, _) in self.held.values() {
            let (longest, count) = holds.entry(needed.as_secs()).or_default();
            *longest = *needed.max(longest);
            *count += 1;
        }
        let grants = holds.into_values().flat_map(|(needed, count)| {
            let least = self.least_slack;
            let fitting = |later| {
                (self.known.iter()).filter(move |it| it.fits_timer(now, later, needed, least))
            };
            let horizon = slack(needed) * 2 / 3;
            let wanted = count.div_ceil(MAX_LOCKS_PER_LEASE);
            // The new timers take over when the first of the present ones becomes too short.
            let lead = fitting(Duration::ZERO).map(|it| it.left(now) - needed);
            let lead = lead.min().unwrap_or_default().min(horizon);
            let grant = Grant::new(Kind::Timer, needed + slack(needed) + lead);
            iter::repeat_n(grant, wanted.saturating_sub(fitting(horizon).count()))
        });
        grants.collect()
    }
}
