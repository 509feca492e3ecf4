//! The order in which queued calls run, and which of them share a batch.
//!
//! Renewals go first, so a renewal waits for at most one batch of other calls. All other commands
//! keep their order, with session locks only for each key. A command can overtake a query. A step
//! of a result overtakes the commands for other keys, and other queries only a
//! [postponed](super::postponed) command.

use std::collections::{BTreeSet, VecDeque};
use std::mem;
use std::time::Duration;

use tenure_core::lease::OpKind;
use tenure_core::leases::Op;
use tenure_core::names::Names;
use tenure_core::queries::{QueryId, QueryStep, ResultArgs};
use tenure_core::store::OwnedCommand;

use crate::types::outcome::MAX_RESULT_SIZE;

/// The largest batch of other calls than renewals. This limits how long a renewal has to wait.
const MAX_OTHER_CALLS: usize = 256;
/// With a short timeout, such a batch has one call for each `TIME_PER_CALL`, but at least this
/// many. A batch that a busy server cannot finish in time costs the connection, and then forms
/// again.
const MIN_OTHER_CALLS: usize = 48;
const TIME_PER_CALL: Duration = Duration::from_millis(19);
/// A batch of results ends at this size. Stores copy them several times, often as hexadecimal text.
const MAX_WRITTEN_BYTES: usize = 1 << 20;
/// The most reads of results in a batch, which is 4 MiB if all have the largest size.
const MAX_READS: usize = (4 << 20) / MAX_RESULT_SIZE;

/// The longest time for which a batch waits for the callers that the last one has woken.
const MAX_LINGER: Duration = Duration::from_millis(2);
/// After a shorter call, a missed batch costs less than the wait.
const MIN_BATCH_TO_LINGER: Duration = Duration::from_millis(1);

/// A blocking call to the store. The store can be a file or a database, for example.
pub(super) enum Call {
    Open,
    /// Check whether other clients have changed anything.
    CheckForChanges,
    Execute(Op, Box<OwnedCommand>),
    Query(QueryId, QueryStep),
    /// The step of a query for a stored result. The steps of one batch fail together.
    Result(QueryId, ResultArgs, Try),
}

/// Whether a step is one of the [failed writes](super::failed_writes).
#[derive(PartialEq, Eq)]
pub(super) enum Try {
    First,
    AfterFailure,
}

impl Call {
    pub(super) fn of_step(id: QueryId, step: QueryStep, attempt: Try) -> Call {
        match step {
            QueryStep::StoredResult(args) => Call::Result(id, args, attempt),
            step => Call::Query(id, step),
        }
    }

    fn written_bytes(&self) -> usize {
        let Call::Result(_, step, _) = self else {
            return 0;
        };
        let value = step
            .change
            .as_ref()
            .and_then(|change| change.value.as_ref());
        value.map_or(0, |(value, _)| value.len())
    }

    /// Returns whether the calls that join this one may run before `other`.
    fn overtakes(&self, other: &Call) -> bool {
        match self {
            Call::Result(..) => !matches!(other, Call::Open | Call::Query(..)),
            _ => self.is_command(),
        }
    }

    pub(super) fn reads_result(&self) -> bool {
        matches!(self, Call::Result(_, step, _) if step.change.is_none())
    }

    fn is_renewal(&self) -> bool {
        let Call::Execute(op, ..) = self else {
            return false;
        };
        matches!(op.kind, OpKind::Renew { .. } | OpKind::RotateToken { .. })
    }

    fn is_release(&self) -> bool {
        matches!(self, Call::Execute(op, ..) if op.kind == OpKind::Release)
    }

    fn is_command(&self) -> bool {
        matches!(self, Call::Execute(..))
    }

    /// Returns the key of a command that must keep its order.
    fn ordered_key<'a>(&'a self, names: &'a Names) -> Option<&'a [u8]> {
        match self {
            Call::Execute(_, command) if !self.is_renewal() => Some(command.borrow(names).key),
            _ => None,
        }
    }

    /// Returns whether both calls can be in one batch.
    fn joins(&self, next: &Call) -> bool {
        match (self, next) {
            (Call::Execute(..), Call::Execute(..)) => true,
            (Call::Query(_, QueryStep::Read { .. }), Call::Query(_, QueryStep::Read { .. })) => {
                true
            }
            (Call::Result(.., first), Call::Result(.., next)) if first != next => false,
            (Call::Result(_, first, _), Call::Result(_, next, _)) => {
                match (&first.change, &next.change) {
                    // Changes fail together, and a removal that fails must not cost a holder its
                    // result.
                    (Some(first), Some(next)) => first.token.is_some() && next.token.is_some(),
                    (first, next) => first.is_none() && next.is_none(),
                }
            }
            _ => false,
        }
    }
}

/// The calls that have not started, each with its timeout.
#[derive(Default)]
pub(super) struct PendingCalls {
    renewals: VecDeque<(Call, Duration)>,
    others: VecDeque<(Call, Duration)>,
    /// The commands that the store has postponed, and the later ones for their keys.
    postponed: VecDeque<(Call, Duration)>,
    /// Whether the last batch contained all renewals that were due. With many locks, the next one
    /// is due before the reply arrives, so the other calls need a turn.
    is_turn_of_others: bool,
    /// The size of the results that `others` write.
    written_bytes: usize,
    /// Set once a link has been too slow for a batch of reads.
    max_reads: Option<usize>,
}

impl PendingCalls {
    pub(super) fn is_empty(&self) -> bool {
        self.renewals.is_empty() && self.others.is_empty()
    }

    /// Returns whether less than a batch of results is queued. More would delay later commands, and
    /// each call has a copy of its result.
    pub(super) fn has_room_for_queries(&self) -> bool {
        self.written_bytes < MAX_WRITTEN_BYTES
    }

    /// Returns how long to wait after a batch that took `batch`, so that its callers can add their
    /// next steps. Otherwise each step would just miss the batch of the calls that wait already.
    pub(super) fn time_to_linger(&self, batch: Duration) -> Duration {
        let has_room = (1..MIN_OTHER_CALLS).contains(&self.others.len());
        if has_room && self.renewals.is_empty() && batch >= MIN_BATCH_TO_LINGER {
            MAX_LINGER.min(batch / 8)
        } else {
            Duration::ZERO
        }
    }

    /// Fits the batches of reads to the link, after `count` reads that took `time`. Otherwise the
    /// same batch would time out again and again.
    pub(super) fn handle_reads(&mut self, count: usize, time: Duration, timeout: Duration) {
        if time >= timeout / 10 * 9 {
            self.max_reads = Some(count.div_ceil(4));
        } else if time < timeout / 4 && self.max_reads.is_some_and(|most| count >= most) {
            self.max_reads = Some(MAX_READS.min(2 * count));
        }
    }

    pub(super) fn push(&mut self, call: Call, timeout: Duration) {
        self.written_bytes += call.written_bytes();
        if call.is_renewal() {
            self.renewals.push_back((call, timeout));
        } else {
            self.others.push_back((call, timeout));
        }
    }

    /// Keeps a command that the store has postponed until [`resume`](PendingCalls::resume).
    pub(super) fn postpone(&mut self, call: Call, timeout: Duration) {
        debug_assert!(call.is_command());
        self.postponed.push_back((call, timeout));
    }

    /// Queues the postponed commands again, behind the other calls.
    pub(super) fn resume(&mut self, names: &Names) {
        self.keep_behind_postponed(names);
        for (call, timeout) in mem::take(&mut self.postponed) {
            self.push(call, timeout);
        }
    }

    /// Otherwise an attempt could overtake a release, and be refused because of it.
    fn keep_behind_postponed(&mut self, names: &Names) {
        let postponed = self.postponed.iter();
        let keys = BTreeSet::from_iter(postponed.filter_map(|(call, _)| call.ordered_key(names)));
        if !keys.is_empty() {
            let is_behind =
                |call: &Call| call.ordered_key(names).is_some_and(|it| keys.contains(it));
            let (mut behind, others) = self.others.drain(..).partition(|(call, _)| is_behind(call));
            self.others = others;
            self.postponed.append(&mut behind);
        }
    }

    /// Removes the first call for which `matches` returns `true`. Returns whether there was one.
    pub(super) fn withdraw(&mut self, matches: impl Fn(&Call) -> bool) -> bool {
        [&mut self.renewals, &mut self.others, &mut self.postponed]
            .into_iter()
            .any(|calls| {
                let index = calls.iter().position(|(call, _)| matches(call));
                let removed = index.and_then(|index| calls.remove(index));
                self.written_bytes -= removed.as_ref().map_or(0, |(call, _)| call.written_bytes());
                removed.is_some()
            })
    }

    /// Removes and returns all commands and queries.
    pub(super) fn withdraw_requests(&mut self) -> Vec<Call> {
        let calls = (self.renewals.drain(..).chain(self.postponed.drain(..)))
            .chain(mem::take(&mut self.others));
        let (requests, kept): (VecDeque<_>, _) = calls.partition(|(call, _)| {
            matches!(call, Call::Execute(..) | Call::Query(..) | Call::Result(..))
        });
        self.others = kept;
        self.written_bytes = 0;
        requests.into_iter().map(|(call, _)| call).collect()
    }

    /// Removes the calls of the next batch: up to `max_size` commands or reads, or one other call.
    /// Returns them with the longest of their timeouts, so that one with a short timeout cannot
    /// make the others fail.
    ///
    /// A session needs one round trip for releases, and another for attempts. With
    /// `has_session_locks` they get separate calls, so that neither waits for the reply to the
    /// other.
    pub(super) fn next_batch(
        &mut self,
        max_size: usize,
        has_session_locks: bool,
        names: &Names,
    ) -> Option<(Vec<Call>, Duration)> {
        self.keep_behind_postponed(names);
        let others_go_first = mem::take(&mut self.is_turn_of_others) && !self.others.is_empty();
        let batch: Vec<_> = if self.renewals.is_empty() || others_go_first {
            let in_time = self.others.front()?.1.div_duration_f32(TIME_PER_CALL) as usize;
            let size = in_time.clamp(MIN_OTHER_CALLS, MAX_OTHER_CALLS);
            self.next_others(max_size.min(size), has_session_locks, names)
        } else {
            self.is_turn_of_others = self.renewals.len() <= max_size;
            let size = self.renewals.len().min(max_size);
            self.renewals.drain(..size).collect()
        };
        let timeout = batch.iter().map(|(_, timeout)| *timeout).max()?;
        Some((batch.into_iter().map(|(call, _)| call).collect(), timeout))
    }

    /// Removes the first of the other calls, and the later ones that can share its batch.
    fn next_others(
        &mut self,
        max_size: usize,
        has_session_locks: bool,
        names: &Names,
    ) -> Vec<(Call, Duration)> {
        let mut batch = Vec::from_iter(self.others.pop_front());
        let mut overtaken = Vec::new();
        let mut overtaken_keys = BTreeSet::new();
        let mut bytes = batch.first().map_or(0, |(call, _)| call.written_bytes());
        let max_calls = match batch.first() {
            Some((call, _)) if call.reads_result() => {
                max_size.min(self.max_reads.unwrap_or(MAX_READS))
            }
            _ => max_size,
        };

        while let (Some((first, _)), Some((next, _))) = (batch.first(), self.others.front()) {
            // Once a command is overtaken, later calls for its key must stay behind it.
            let mut joins = first.joins(next);
            match (first, next) {
                (Call::Execute(..), Call::Execute(_, command)) if has_session_locks => {
                    let key = command.borrow(names).key;
                    if first.is_release() != next.is_release() {
                        overtaken_keys.insert(key.to_vec());
                    }
                    joins = !overtaken_keys.contains(key);
                }
                (Call::Result(..), Call::Execute(_, command)) => {
                    overtaken_keys.insert(command.borrow(names).key.to_vec());
                }
                (_, Call::Result(_, step, _)) => joins &= !overtaken_keys.contains(&*step.key),
                _ => {}
            }

            // The limit on overtaken keys ends the search in a long queue.
            let is_full = batch.len() == max_calls || bytes >= MAX_WRITTEN_BYTES;
            if is_full || overtaken_keys.len() > max_size {
                break;
            }
            if joins {
                bytes += next.written_bytes();
                batch.extend(self.others.pop_front());
            } else if first.overtakes(next) {
                overtaken.extend(self.others.pop_front());
            } else {
                break;
            }
        }

        // The overtaken calls are next, in their old order.
        for call in overtaken.into_iter().rev() {
            self.others.push_front(call);
        }
        self.written_bytes -= batch
            .iter()
            .map(|(call, _)| call.written_bytes())
            .sum::<usize>();
        batch
    }
}

#[cfg(test)]
mod tests {
    use tenure_core::queries::{Queries, Query, ResultChange};
    use tenure_core::time::Tick;

    use super::*;

    #[test]
    fn short_timeout_makes_batches_smaller() {
        let names = Names::new("lock:", "me").unwrap();
        let mut queries = Queries::new(names.clone(), Duration::MAX);
        let query = Query::Inspect { name: b"a".into() };
        let id = queries.start_query(Tick::ZERO, &query).unwrap();
        let sizes = [0, 2, 5].map(Duration::from_secs).map(|timeout| {
            let mut calls = PendingCalls::default();
            for _ in 0..300 {
                calls.push(Call::Query(id, queries.step(id).unwrap().clone()), timeout);
            }
            calls.next_batch(1_000, false, &names).unwrap().0.len()
        });
        assert_eq!(sizes, [48, 105, 256]);
    }

    #[test]
    fn batches_of_results_are_limited_by_their_bytes() {
        let names = Names::new("lock:", "me").unwrap();
        let mut queries = Queries::new(names.clone(), Duration::MAX);
        let value = (vec![0; MAX_RESULT_SIZE].into(), Duration::MAX);
        let write = ResultChange::by_holder("token".into(), Some(value));
        let mut calls = PendingCalls::default();
        for change in [Some(write), None].into_iter().cycle().take(200) {
            let name = b"a".into();
            let query = Query::StoredResult { name, change };
            let id = queries.start_query(Tick::ZERO, &query).unwrap();
            let step = queries.step(id).unwrap().clone();
            calls.push(Call::of_step(id, step, Try::First), Duration::MAX);
        }
        let sizes = [(); 2].map(|()| calls.next_batch(1_000, false, &names).unwrap().0.len());
        assert_eq!(sizes, [16, 64]);
        assert!(!calls.has_room_for_queries());
        while calls.withdraw(|_| true) {}
        assert_eq!(calls.written_bytes, 0);
    }
}
