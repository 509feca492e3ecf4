//! Keeps the writes of results that the store has refused from harming other work.
//!
//! The writes of a batch fail together. So the client repeats each half, until a write succeeds or
//! fails alone. When its caller then tries again, that write stays alone. Such calls run one at a
//! time, and after each failure the connection is left to other work for as long as the call took.
//!
//! This module performs no I/O and reads no clock.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use tenure_core::queries::{Queries, QueryId};
use tenure_core::store::Bytes;
use tenure_core::time::Tick;

/// The longest pause after a failure. It delays the writes when the store works again.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// If a key is not written for this long, its caller has given up.
const FORGET_AFTER: Duration = Duration::from_secs(60);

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
        self.paused_until
            .filter(|_| has_writes && self.running.is_empty())
    }

    /// Returns the writes to send now. They must not share a call with others.
    pub(super) fn poll(&mut self, now: Tick, queries: &Queries) -> &[QueryId] {
        let is_pending = |id: &QueryId| queries.result_step(*id).is_some();
        self.running.retain(is_pending);
        if !self.running.is_empty() {
            return &[];
        }
        while self.due_at().is_some_and(|due| due <= now) {
            let half = self.halves.pop_front();
            self.running = half.unwrap_or_else(|| Vec::from_iter(self.retries.pop_front()));
            self.running.retain(is_pending);
        }
        &self.running
    }

    /// Call this before `queries` learns of the reply.
    pub(super) fn handle_reply(&mut self, id: QueryId, queries: &Queries) {
        if let Some(key) = written_key(id, queries) {
            self.keys.remove(key);
        }
    }

    /// Call this for each query that has failed or was withdrawn.
    pub(super) fn handle_no_reply(&mut self, id: QueryId) {
        self.running.retain(|running| *running != id);
    }

    /// Handles a call that has failed on a working connection. Returns whether its queries will be
    /// repeated. Otherwise, they must get the error.
    pub(super) fn handle_refusal(
        &mut self,
        now: Tick,
        sent_at: Tick,
        ids: &[QueryId],
        queries: &Queries,
    ) -> bool {
        let keys = Vec::from_iter(ids.iter().filter_map(|id| written_key(*id, queries)));
        if keys.is_empty() {
            return false;
        }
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
    let step = queries.result_step(id)?;
    step.change.as_ref()?.token.as_ref().map(|_| &step.key)
}
