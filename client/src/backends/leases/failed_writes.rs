//! Keeps the writes of results that the store has refused from harming other work.
//!
//! The writes of a batch fail together. So the client repeats each half, until a write succeeds or
//! fails alone. When its caller then tries again, that write goes alone. Each success lets one more
//! go together, so a backlog is stored in batches once the store works. Such calls run one at a
//! time, and after each failure the connection is left to other work for as long as the call took.
//!
//! This module performs no I/O and reads no clock.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use tenure_core::error::StoreFault;
use tenure_core::queries::{Queries, QueryId, QueryStep};
use tenure_core::store::Bytes;
use tenure_core::time::Tick;

/// The longest pause after a failure. It delays the writes when the store works again.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The most repeated writes in one call.
const MAX_BATCH: usize = 256;
/// If a key is not written for this long, its caller has given up.
const FORGET_AFTER: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct FailedWrites {
    /// The keys whose last write has failed, and when to forget them.
    keys: HashMap<Bytes, Tick>,
    /// The parts of failed batches. They go first, because most of their writes will succeed.
    halves: VecDeque<Vec<QueryId>>,
    /// New writes of `keys`.
    retries: VecDeque<QueryId>,
    /// The writes that [`poll`](FailedWrites::poll) has returned, until they end.
    running: Vec<QueryId>,
    paused_until: Option<Tick>,
    /// How many repeated writes have succeeded since the last failure.
    successes: usize,
}

impl FailedWrites {
    /// Keeps a query for later if it repeats a failed write. Returns whether it does.
    pub(super) fn defer(&mut self, now: Tick, id: QueryId, queries: &Queries) -> bool {
        let until = written_key(id, queries).and_then(|key| self.keys.get_mut(key));
        let Some(until) = until.filter(|until| **until > now) else {
            return false;
        };
        *until = now + FORGET_AFTER;
        self.retries.push_back(id);
        true
    }

    /// Returns when to call [`poll`](FailedWrites::poll).
    pub(super) fn due_at(&self) -> Option<Tick> {
        let has_writes = !self.halves.is_empty() || !self.retries.is_empty();
        if !has_writes || !self.running.is_empty() {
            return None;
        }
        self.paused_until
    }

    /// Returns the writes to send now. They must not share a call with others.
    pub(super) fn poll(&mut self, now: Tick, queries: &Queries) -> &[QueryId] {
        let is_pending = |id: &QueryId| queries.step(*id).is_some();
        self.running.retain(is_pending);
        if !self.running.is_empty() {
            return &[];
        }
        while self.due_at().is_some_and(|due| due <= now) {
            let half = self.halves.pop_front();
            let count = (self.successes + 1).min(MAX_BATCH).min(self.retries.len());
            self.running = half.unwrap_or_else(|| Vec::from_iter(self.retries.drain(..count)));
            self.running.retain(is_pending);
        }
        &self.running
    }

    /// Call this before `queries` learns of the reply.
    pub(super) fn handle_reply(&mut self, id: QueryId, queries: &Queries) {
        let Some(key) = written_key(id, queries) else {
            return;
        };
        if self.keys.remove(key).is_some() {
            self.successes += 1;
        }
    }

    /// Call this for each query that was withdrawn.
    pub(super) fn handle_no_reply(&mut self, id: QueryId) {
        self.running.retain(|running| *running != id);
    }

    /// Returns whether the queries of a failed call will be repeated. If not, they get the error.
    pub(super) fn handle_error(
        &mut self,
        now: Tick,
        sent_at: Tick,
        ids: &[QueryId],
        fault: StoreFault,
        queries: &Queries,
    ) -> bool {
        let keys = Vec::from_iter(ids.iter().filter_map(|id| written_key(*id, queries)));
        self.running.retain(|id| !ids.contains(id));
        let may_concern_one_key = match fault {
            // A user may have the right to store a result, but not to remove one.
            StoreFault::Busy | StoreFault::Full | StoreFault::ResultsDenied => !keys.is_empty(),
            // A damaged record also fails a batch of reads. A removal is never in a batch.
            StoreFault::Unsupported | StoreFault::NoResultsTable => true,
            _ => false,
        };
        if !may_concern_one_key {
            return false;
        }
        self.successes = 0;
        self.keys.retain(|_, until| *until > now);
        self.keys.extend(
            keys.into_iter()
                .map(|key| (key.clone(), now + FORGET_AFTER)),
        );
        self.paused_until = Some(now + now.saturating_since(sent_at).min(MAX_PAUSE));
        if ids.len() > 1 {
            self.halves
                .extend(ids.chunks(ids.len().div_ceil(2)).map(Vec::from));
        }
        ids.len() > 1
    }
}

/// Returns the key if this query is a holder's write. No other change may be sent twice.
fn written_key(id: QueryId, queries: &Queries) -> Option<&Bytes> {
    let QueryStep::StoredResult(args) = queries.step(id)? else {
        return None;
    };
    args.change.as_ref()?.token.as_ref().map(|_| &args.key)
}

#[cfg(test)]
mod tests {
    use tenure_core::names::Names;
    use tenure_core::queries::{Query, QueryReply, ResultChange};

    use super::*;

    const CALL: Duration = Duration::from_millis(20);

    fn start(queries: &mut Queries, name: &[u8], change: Option<ResultChange>) -> QueryId {
        let name = name.into();
        let query = Query::StoredResult { name, change };
        queries.start_query(Tick::ZERO, &query).unwrap()
    }

    #[test]
    fn backlog_is_stored_in_growing_batches() {
        let mut queries = Queries::new(Names::new("lock:", "me").unwrap(), Duration::MAX);
        let (mut writes, mut now) = (FailedWrites::default(), Tick::ZERO);
        for number in 0..3_000_u32 {
            let write = Some(ResultChange::by_holder("token".into(), None));
            let id = start(&mut queries, &number.to_be_bytes(), write);
            writes.handle_error(now, now, &[id], StoreFault::Busy, &queries);
            assert!(writes.defer(now, id, &queries));
        }
        let mut sizes = Vec::new();
        while let batch @ [_, ..] = &writes.poll(now, &queries).to_vec()[..] {
            for id in batch {
                writes.handle_reply(*id, &queries);
                queries.handle_reply(now, *id, QueryReply::ResultChanged(true));
            }
            sizes.push(batch.len());
            now = now + CALL;
        }
        assert_eq!((sizes[0], sizes.len(), sizes.iter().sum()), (1, 19, 3_000));
    }

    #[test]
    fn only_the_cause_of_a_failure_gets_the_error() {
        let write = ResultChange::by_holder("token".into(), None);
        for (change, fault) in [
            (Some(write.clone()), StoreFault::Busy),
            (Some(write), StoreFault::ResultsDenied),
            (None, StoreFault::Unsupported),
        ] {
            let mut queries = Queries::new(Names::new("lock:", "me").unwrap(), Duration::MAX);
            let (mut writes, mut now) = (FailedWrites::default(), Tick::ZERO);
            let ids = [b"a", b"b", b"c", b"d", b"e"]
                .map(|name| start(&mut queries, name, change.clone()));
            let (mut batch, mut failed, mut succeeded) = (ids.to_vec(), Vec::new(), 0);
            while !batch.is_empty() {
                if batch.contains(&ids[1]) {
                    if !writes.handle_error(now + CALL, now, &batch, fault, &queries) {
                        failed.extend(batch);
                    }
                    assert!(writes.poll(now + CALL, &queries).is_empty(), "no pause");
                } else {
                    for id in batch {
                        writes.handle_reply(id, &queries);
                        queries.handle_reply(now, id, QueryReply::ResultChanged(true));
                        succeeded += 1;
                    }
                }
                now = writes.due_at().unwrap_or(now);
                batch = writes.poll(now, &queries).to_vec();
            }
            assert_eq!((failed, succeeded), (vec![ids[1]], 4));
            let are_deferred = [b"a", b"b"].map(|name| {
                let id = start(&mut queries, name, change.clone());
                writes.defer(now, id, &queries)
            });
            assert_eq!(are_deferred, [false, change.is_some()]);
        }
    }
}
