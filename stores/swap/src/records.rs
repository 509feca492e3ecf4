//! Runs batches of operations on a store: reads, swaps, and tries again after conflicts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use std::{iter, mem};

use futures_lite::future;
use tenure_client::StoreFault;
use tenure_client::engine::{Action, Bytes, Reply, StoreError};

use crate::cached_record::CachedRecord;
use crate::deadline::Deadline;
use crate::draft::Draft;
use crate::format::Stored;
use crate::gaps;
use crate::operation::{Operation, Output};
use crate::store::{Clock, Holders, Loaded, Occupant, SwapStore, Swapped, Write};
use crate::time::{Moment, WallTime, micros};

/// After its first conflict, a waiter pauses for at most this long, or as long as its round took.
/// The limit doubles with each further conflict, up to five times.
const FIRST_PAUSE: Duration = Duration::from_millis(4);
/// A watch outlives its last use by this time, so that a lock in steady use keeps it.
const WATCH_LINGER: Duration = Duration::from_secs(10);
/// The client forgets unused records only once it knows this many.
const MIN_CACHED: usize = 1_024;

/// One client's view of the records in a store.
pub struct Records<S: SwapStore, C> {
    /// The store.
    pub store: S,
    clock: C,
    cached: BTreeMap<Vec<u8>, CachedRecord<S::Version>>,
    /// The size at which `cached` is cleaned up next.
    max_cached: usize,
    /// The watched keys, each with the time of its last use.
    watched: BTreeMap<Vec<u8>, Moment>,
    /// The keys whose requests must look at their locks again.
    changed: BTreeSet<Vec<u8>>,
    /// Whether an attempt was refused for a key that is not watched yet.
    waiter_lacks_watch: bool,
    /// Whether a fair lock is held, but not watched yet. Its holder must see when others join the
    /// queue, to place its own waiters among them.
    holder_lacks_watch: bool,
    /// When the next delayed wake-up of a [race](crate::race) is due.
    next_wake: Option<Moment>,
    /// How long the last batch took.
    batch_time: Duration,
    /// Whether the store has stopped replying in the last batch.
    pub(crate) has_timed_out: bool,
}

/// The operations of a batch on one key. They share a write.
struct Group<'a> {
    key: &'a [u8],
    /// Each operation, with its position in the batch.
    operations: Vec<(usize, Operation<'a>)>,
    /// Whether the record was read during this batch. A result that needs no write is valid only if
    /// it was.
    is_current: bool,
}

impl Group<'_> {
    /// Returns whether this client, and each of the operations, can wait until a gap is over.
    fn can_wait<V>(
        &self,
        cached: &CachedRecord<V>,
        now: Moment,
        gap: Duration,
        timeout: Duration,
    ) -> bool {
        let mut operations = self.operations.iter();
        !gaps::is_urgent(cached, now)
            && !operations.any(|(_, it)| gaps::cannot_wait(cached, *it, gap, timeout))
    }
}

type Outputs = Vec<Result<Output, StoreError>>;

/// What to do next for a group.
enum Plan<'a, V> {
    Write(Write<'a, V>, Box<AfterWrite<V>>),
    Read,
    Finish(Outputs),
}

/// The state and the outputs that apply once a write has succeeded.
struct AfterWrite<V> {
    cached: CachedRecord<V>,
    /// The outputs of the operations. Without outputs, the operations follow in the next round.
    outputs: Option<Outputs>,
}

/// An entry whose timer the client queries in the store.
struct TimedEntry<'a> {
    key: &'a [u8],
    write_id: u64,
    is_overdue: bool,
}

/// The state of a batch. It remains available after a timeout cancels the rounds.
struct Batch {
    outputs: Vec<Option<Result<Output, StoreError>>>,
    /// Whether writes are on their way.
    is_writing: bool,
    /// The longest pause between two rounds.
    patience: Duration,
}

impl Batch {
    fn finish(
        &mut self,
        group: &Group<'_>,
        outputs: impl IntoIterator<Item = Result<Output, StoreError>>,
    ) {
        for ((index, _), output) in iter::zip(&group.operations, outputs) {
            debug_assert!(
                self.outputs[*index].is_none(),
                "an operation ends only once"
            );
            self.outputs[*index] = Some(output);
        }
    }

    fn fail(&mut self, group: &Group<'_>, error: StoreError) {
        self.finish(group, iter::repeat(Err(error)));
    }
}

impl<S: SwapStore, C: Clock> Records<S, C> {
    /// Creates a client that knows no record yet.
    pub fn new(store: S, clock: C) -> Records<S, C> {
        Records {
            store,
            clock,
            cached: BTreeMap::new(),
            max_cached: MIN_CACHED,
            watched: BTreeMap::new(),
            changed: BTreeSet::new(),
            waiter_lacks_watch: false,
            holder_lacks_watch: false,
            next_wake: None,
            batch_time: Duration::ZERO,
            has_timed_out: false,
        }
    }

    /// Executes each operation on the record of its key, atomically and in order. Returns one
    /// result for each.
    pub async fn run(
        &mut self,
        operations: &[(&[u8], Operation<'_>)],
        timeout: Duration,
    ) -> Vec<Result<Output, StoreError>> {
        self.receive_changes();
        self.forget_unused();

        // The operations on one key share a write.
        let mut by_key: BTreeMap<&[u8], Vec<_>> = BTreeMap::new();
        for (index, (key, operation)) in operations.iter().enumerate() {
            by_key.entry(key).or_default().push((index, *operation));
        }
        let groups = by_key.into_iter().map(|(key, operations)| Group {
            key,
            operations,
            is_current: false,
        });
        let mut batch = Batch {
            outputs: vec![None; operations.len()],
            is_writing: false,
            patience: (operations.iter().map(|(_, it)| gaps::patience(it)))
                .fold(timeout / 3, Duration::min),
        };

        // If the store falls silent, the rounds are cancelled. `batch` keeps what has finished.
        let groups = groups.collect();
        let clock = self.clock.clone();
        let deadline = Deadline::new(self.now(), timeout);
        let rounds = self.run_rounds(groups, &mut batch, &deadline);
        future::or(rounds, deadline.silence(&clock)).await;
        self.batch_time = self.now().saturating_since(deadline.started_at);
        self.has_timed_out = batch.outputs.iter().any(Option::is_none);

        // Without a watch, no change wakes the requests of a lock. So note the missing watches,
        // and let a waiter that is far back in the queue look again in time.
        for ((key, operation), output) in iter::zip(operations, &mut batch.outputs) {
            self.collect_news(key);
            let is_watched = self.watched.contains_key(*key);
            if !is_watched && let Some(cached) = self.cached.get(*key) {
                self.waiter_lacks_watch |= cached.awaited.is_some();
                self.holder_lacks_watch |= cached.is_fair && !cached.own_holders.is_empty();
                if let (Some(place), Some(Ok(output))) = (cached.place, output) {
                    hasten_next_attempt(operation, output, place.next_look(self.batch_time));
                }
            }
        }

        // An operation without an output may have been executed if writes were on their way.
        let no_reply = || Err(timed_out(timeout).with_maybe_executed(batch.is_writing));
        let outputs = batch.outputs.into_iter();
        outputs.map(|it| it.unwrap_or_else(no_reply)).collect()
    }

    /// Runs rounds of reads and writes until all groups finish. Each round starts from the cached
    /// records, so without contention a command needs one request.
    async fn run_rounds(
        &mut self,
        mut groups: Vec<Group<'_>>,
        batch: &mut Batch,
        deadline: &Deadline,
    ) {
        let mut conflicts = 0;
        let mut has_paused = false;
        // The start of the previous round, which has read the records of `groups`.
        let mut read_at = deadline.started_at;

        while !groups.is_empty() {
            let mut to_read = Vec::new();
            let mut to_write = Vec::new();
            let mut writes = Vec::new();
            let began_at = self.now();
            let has_time = deadline.allows_round(began_at);

            // Others have probably written during the pause.
            if mem::take(&mut has_paused) && has_time {
                to_read = mem::take(&mut groups);
            }

            // Once the time is up, a group can still finish, but it gets no further read or write.
            for group in mem::take(&mut groups) {
                match self.plan(&group, read_at, deadline).await {
                    Ok(Plan::Finish(outputs)) => {
                        debug_assert!(group.is_current, "an output needs a write or a read");
                        batch.finish(&group, outputs);
                    }
                    Ok(_) if !has_time => batch.fail(&group, contended()),
                    Ok(Plan::Write(write, after)) => {
                        writes.push(write);
                        to_write.push((group, *after));
                    }
                    Ok(Plan::Read) => to_read.push(group),
                    Err(error) => batch.fail(&group, error),
                }
            }

            // A group returns to `groups` after a conflict, or if only its empty record was
            // written. Pause only if every returning group had a conflict and only refusals.
            let mut may_pause = to_read.is_empty();
            let mut results = Vec::new();
            if !writes.is_empty() {
                results = self.swap(&writes, batch, deadline).await;
            }
            for ((mut group, after), result) in iter::zip(to_write, results) {
                let AfterWrite {
                    mut cached,
                    outputs,
                } = after;
                match result {
                    Ok(Swapped::Done { version, revision }) => {
                        cached.version = version;
                        cached.confirmed_at = Some(self.now());
                        cached.set_revision(revision);
                        self.cached.insert(group.key.to_vec(), cached);
                        match outputs {
                            Some(outputs) => batch.finish(&group, outputs),
                            None => {
                                group.is_current = true;
                                may_pause = false;
                                groups.push(group);
                            }
                        }
                    }
                    Ok(Swapped::Conflict(loaded)) => {
                        let only_refuses = outputs.is_some_and(|all| all.iter().all(is_refusal));
                        may_pause &= only_refuses;
                        if !only_refuses && matches!(loaded.occupant, Occupant::Tenure) {
                            self.handle_lost_race(group.key, began_at);
                        }
                        groups.extend(self.load(group, Ok(loaded), batch));
                    }
                    Err(error) => batch.fail(&group, error),
                }
            }

            if !to_read.is_empty() {
                let keys = Vec::from_iter(to_read.iter().map(|group| group.key));
                for (group, loaded) in iter::zip(to_read, self.store.read(&keys).await) {
                    groups.extend(self.load(group, loaded, batch));
                }
                deadline.handle_reply(self.now());
            }

            // The next round must know which entries have ended in the records that were loaded.
            read_at = began_at;
            if let Err(error) = self.ask_timers(&groups).await {
                return (groups.iter()).for_each(|group| batch.fail(group, error.clone()));
            }

            // Holders retry at once. Waiters that only keep their places pause, so that the holders
            // can write.
            if may_pause && !groups.is_empty() {
                let round_time = self.now().saturating_since(began_at);
                let limit = round_time.max(FIRST_PAUSE) * (1 << conflicts.min(5));
                let limit = limit.min(batch.patience / 2).max(FIRST_PAUSE);
                let pause = self.clock.random() % micros(limit);
                self.clock.sleep(Duration::from_micros(pause)).await;
                conflicts += 1;
                has_paused = true;
            }
        }
    }

    async fn swap(
        &mut self,
        writes: &[Write<'_, S::Version>],
        batch: &mut Batch,
        deadline: &Deadline,
    ) -> Vec<Result<Swapped<S::Version>, StoreError>> {
        debug_assert_eq!(
            BTreeSet::from_iter(writes.iter().map(|write| write.key)).len(),
            writes.len(),
            "a swap has one write for each key"
        );
        if let Err(error) = self.store.prepare(writes).await {
            return writes.iter().map(|_| Err(error.clone())).collect();
        }
        deadline.handle_reply(self.now());
        batch.is_writing = true;
        let results = self.store.swap(writes).await;
        debug_assert_eq!(results.len(), writes.len(), "each write has one result");
        batch.is_writing = false;
        deadline.handle_reply(self.now());
        results
    }

    /// Executes a group on a copy of its record, and decides whether to write, read or finish.
    async fn plan<'a>(
        &mut self,
        group: &Group<'a>,
        read_at: Moment,
        deadline: &Deadline,
    ) -> Result<Plan<'a, S::Version>, StoreError> {
        let wall_time = WallTime::from_micros(self.store.wall_time());
        let now = self.now();
        let random = || self.clock.random();
        let old = self.cached.entry(group.key.to_vec()).or_default();

        // Far back in the queue, the cached record is probably out of date. Read it first, because
        // sending a long record only to get a conflict is expensive.
        if old.is_far_back() && !group.is_current {
            return Ok(Plan::Read);
        }

        let mut draft = Draft::new(
            old.clone(),
            now,
            now.saturating_since(deadline.started_at),
            wall_time,
            &random,
        );
        let operations = group.operations.iter();
        let outputs: Outputs = operations.map(|(_, it)| draft.apply(*it)).collect();

        // Without a write, no swap checks the copy. So the outputs count only if it is current.
        if draft.cached.stored == old.stored {
            // A lease that has ended only since the read may have been renewed meanwhile.
            let has_just_ended = old.is_held(read_at) && !old.is_held(now);
            if !group.is_current || has_just_ended {
                return Ok(Plan::Read);
            }
            *old = draft.cached;
            return Ok(Plan::Finish(outputs));
        }

        // A late holder needs a gap in the writes of others to renew. Shortly before a gap, only
        // a waiter that would join the queue holds back.
        let gap = gaps::current(old, wall_time);
        // All outputs must be refusals. Otherwise, a refusal could be caused by another operation
        // in the group, whose change is not written.
        let is_refused = outputs.iter().all(is_refusal);
        let joins = is_refused && draft.cached.own_waiters.len() > old.own_waiters.len();
        let is_left_alone = match gap {
            Some(gap) => group.can_wait(old, now, gap, deadline.timeout),
            None => joins && gaps::is_near(old, wall_time),
        };
        if is_left_alone {
            // The holder may have renewed, and the outputs may be out of date.
            if !group.is_current {
                return Ok(Plan::Read);
            }
            // A refusal is valid even without a write. If the waiter could not join the queue,
            // `changes` wakes it later.
            if is_refused {
                old.handle_attempt(now, draft.cached.is_fair, draft.cached.awaited.is_some());
                old.lacks_place = joins;
                return Ok(Plan::Finish(outputs));
            }
            // Any other output needs its write. After a whole gap, the client writes anyway.
            if let Some(gap) = gap
                && gaps::try_postpone(old, now, gap)
            {
                let postponed = Output::Postponed(FIRST_PAUSE.max(gap / gaps::LOOKS_PER_GAP));
                return Ok(Plan::Finish(vec![Ok(postponed); outputs.len()]));
            }
        }
        if gap.is_none() {
            draft.cached.postponed_since = None;
        }

        let write = draft.finish(group.key, old, self.store.wall_time_allowance());
        let cached = draft.cached;
        self.plan_write(write, cached, outputs, deadline).await
    }

    /// Completes a write. `cached` is what the client will know once it has succeeded.
    async fn plan_write<'a>(
        &mut self,
        mut write: Write<'a, S::Version>,
        mut cached: CachedRecord<S::Version>,
        outputs: Outputs,
        deadline: &Deadline,
    ) -> Result<Plan<'a, S::Version>, StoreError> {
        // `plan` has inserted the entry.
        let old = &self.cached[write.key];
        let mut outputs = Some(outputs);

        // A write that creates a record can arrive late, after a record with a higher fence was
        // created and deleted. So write an empty record first, and make the write of the fence
        // conditional on its version (rule S14). The operations follow in the next round.
        if !old.exists && cached.stored.fence.is_some() {
            debug_assert!(old.stored == Stored::default(), "a missing record is empty");
            write.holders = Holders::Same;
            cached = old.clone();
            cached.exists = true;
            outputs = None;
        }

        // Each entry gets a timer, from which a new process can learn that it has ended (rule S27).
        // Waiters and the result come first, because the store may have cheaper timers for them.
        for waiter in &mut cached.stored.queue {
            if waiter.timer.is_none() {
                waiter.timer = Some(self.store.waiter_timer(waiter.duration()).await?);
                deadline.handle_reply(self.now());
            }
        }
        if let Some(result) = &mut cached.stored.result
            && result.timer.is_none()
            && let Some(timer) = old.stored.result.as_ref().and_then(|it| it.timer)
            && self.store.can_reuse(&timer, result.duration()).await
        {
            result.timer = Some(timer);
        }
        for entry in cached.stored.entries_mut() {
            if entry.timer.is_none() {
                entry.timer = Some(self.store.timer(entry.duration()).await?);
                deadline.handle_reply(self.now());
            }
        }

        write.bytes = cached.exists.then(|| cached.stored.to_bytes());
        debug_assert!(
            write.bytes.is_some() || !matches!(write.holders, Holders::New { .. }),
            "new holders are written with their record"
        );
        Ok(Plan::Write(write, Box::new(AfterWrite { cached, outputs })))
    }

    /// Caches a record that was just read. Returns the group, unless it has failed.
    fn load<'a>(
        &mut self,
        mut group: Group<'a>,
        loaded: Result<Loaded<S::Version>, StoreError>,
        batch: &mut Batch,
    ) -> Option<Group<'a>> {
        let now = self.now();
        let cached = self.cached.entry(group.key.to_vec()).or_default();
        // A read does not tell when the record was written.
        let is_prompt = false;
        if let Err(error) = loaded.and_then(|loaded| cached.load(loaded, now, is_prompt)) {
            batch.fail(&group, error);
            return None;
        }
        group.is_current = true;
        Some(group)
    }

    /// Asks the store which entries have ended. A new process cannot know that by itself.
    async fn ask_timers(&mut self, groups: &[Group<'_>]) -> Result<(), StoreError> {
        let mut entries = Vec::new();
        let mut timers = Vec::new();
        for group in groups {
            for (write_id, timer) in self.cached[group.key].timers_to_ask(self.now()) {
                entries.push(TimedEntry {
                    key: group.key,
                    write_id,
                    is_overdue: self.store.is_overdue(&timer),
                });
                timers.push(timer);
            }
        }
        if timers.is_empty() {
            return Ok(());
        }
        let times_left = self.store.time_left(&timers).await?;
        let now = self.now();
        for (entry, left) in iter::zip(entries, times_left) {
            if let Some(cached) = self.cached.get_mut(entry.key) {
                cached.set_time_left(entry.write_id, left, entry.is_overdue, now);
            }
        }
        Ok(())
    }

    /// Watches the locks that this client holds or waits for. Returns the keys whose requests must
    /// look at their locks again.
    pub fn changes(&mut self) -> Vec<Bytes> {
        self.receive_changes();
        let now = self.now();
        let wall_time = WallTime::from_micros(self.store.wall_time());
        self.next_wake = None;
        for (key, cached) in &mut self.cached {
            let is_due = cached.race.wake_at.is_some_and(|at| at <= now)
                && cached.take_news(now, || self.clock.random());
            if cached.expire_watch(now) || is_due {
                self.changed.insert(key.clone());
            }
            self.next_wake = self.next_wake.into_iter().chain(cached.race.wake_at).min();
            let needs_watch = cached.needs_watch(now, self.batch_time);
            if needs_watch && self.watched.insert(key.clone(), now).is_none() {
                self.store.watch(key, &cached.version);
            }
            if cached.lacks_place && !gaps::is_near(cached, wall_time) {
                cached.lacks_place = false;
                self.changed.insert(key.clone());
            }
        }
        self.watched.retain(|key, used_at| {
            let is_kept = now.saturating_since(*used_at) < WATCH_LINGER;
            if !is_kept {
                self.store.unwatch(key);
            }
            is_kept
        });
        self.waiter_lacks_watch = false;
        self.holder_lacks_watch = false;
        let changed = mem::take(&mut self.changed);
        changed.into_iter().map(Bytes::from).collect()
    }

    /// Returns whether [`changes`](Records::changes) should be called at once.
    pub(crate) fn has_changes(&self) -> bool {
        !self.changed.is_empty() || self.holder_lacks_watch
    }

    /// Returns the time after which [`changes`](Records::changes) wakes a waiter.
    pub fn time_to_next_wake(&self) -> Option<Duration> {
        self.next_wake.map(|at| at.saturating_since(self.now()))
    }

    /// Returns whether there is a watch. Only [`changes`](Records::changes) ends one.
    pub(crate) fn has_watches(&self) -> bool {
        !self.watched.is_empty()
    }

    /// Returns whether a waiter would miss a release until the next call of
    /// [`changes`](Records::changes).
    pub(crate) fn waiter_lacks_watch(&self) -> bool {
        self.waiter_lacks_watch
    }

    /// Records that the store has a new connection, and so has lost its watches.
    pub fn handle_reconnect(&mut self) {
        self.watched.clear();
        self.waiter_lacks_watch = true;
    }

    fn receive_changes(&mut self) {
        for change in self.store.take_changes() {
            let Some(cached) = self.cached.get_mut(&*change.key) else {
                continue;
            };
            let received_at = Moment::from(change.received_at);
            cached.has_news |= match change.loaded {
                Some(loaded) if (1..=cached.revision).contains(&loaded.revision) => false,
                Some(loaded) => cached.load(loaded, received_at, change.is_prompt).is_err(),
                None => true,
            };
            self.collect_news(&change.key);
        }
    }

    fn collect_news(&mut self, key: &[u8]) {
        let now = self.now();
        let Some(cached) = self.cached.get_mut(key) else {
            return;
        };
        if cached.take_news(now, || self.clock.random()) {
            self.changed.insert(key.to_vec());
        }
        self.next_wake = self.next_wake.into_iter().chain(cached.race.wake_at).min();
    }

    /// Handles the conflict of a write that would have taken the lock.
    fn handle_lost_race(&mut self, key: &[u8], began_at: Moment) {
        let round_time = self.now().saturating_since(began_at);
        // Without a watch, the cached record was only a guess.
        if self.watched.contains_key(key)
            && let Some(cached) = self.cached.get_mut(key)
            && cached.stored.holders.is_empty()
        {
            cached.race.handle_loss(round_time);
        }
    }

    /// Limits the memory. This is safe, because a forgotten entry only seems younger when the
    /// client reads it again.
    fn forget_unused(&mut self) {
        if self.cached.len() >= self.max_cached {
            let now = self.now();
            self.cached
                .retain(|_, cached| cached.is_in_use(now) || cached.awaits_wake(now));
            self.changed
                .retain(|key| self.watched.contains_key(key) || self.cached.contains_key(key));
            self.max_cached = MIN_CACHED.max(2 * self.cached.len());
        }
    }

    fn now(&self) -> Moment {
        Moment::from(self.clock.now())
    }
}

/// Makes a fair waiter try again after `pause` at the latest, as it does at the end of a lease.
fn hasten_next_attempt(operation: &Operation<'_>, output: &mut Output, pause: Option<Duration>) {
    if let (Some(command), Output::Reply(Reply::Refused(state))) = (operation.command(), output)
        && let Action::Acquire { queue, .. } = command.action
        && queue.is_some_and(|queue| queue.waiter.is_some())
    {
        state.remaining = state.remaining.into_iter().chain(pause).min();
    }
}

/// Returns the error for a group that has no time for another round. It is `Busy` because the store
/// did answer, so the client keeps its connection.
fn contended() -> StoreError {
    let advice = "try again";
    let text = "the server is slow, or other clients keep changing this lock";
    StoreError::advised(StoreFault::Busy, advice, text)
}

fn is_refusal(output: &Result<Output, StoreError>) -> bool {
    matches!(
        output,
        Ok(Output::Reply(Reply::Refused(_) | Reply::QueueFull(_)))
    )
}

pub(crate) fn timed_out(timeout: Duration) -> StoreError {
    let advice = "check that the server is running";
    let text = format!("no reply within {} ms", timeout.as_millis());
    StoreError::advised(StoreFault::Io, advice, text)
}
