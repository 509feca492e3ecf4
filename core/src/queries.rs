//! Queries that do not belong to a lease: inspect a lock, list the locks that are held, or release a lock by force.
//!
//! [`Queries`] tracks the pending queries and works with any store. The caller gets each [`QueryStep`] from `Queries`, executes the step on
//! the store, and passes the reply to one of the `handle_` methods. Each query ends with one [`QueryResult`], unless the caller
//! [cancels](Queries::cancel_query) the query. For Redis and Valkey, [`commands`](crate::commands) translates the steps into commands, and
//! [`redis`](crate::redis) sends them.
//!
//! If the connection is lost, read-only queries are retried. A query that releases a lock is retried only if it has not been sent yet. If
//! it was already sent, it fails with [`Failure::OutcomeUnknown`], because the store may have executed it.
//!
//! ```
//! use core::time::Duration;
//! use tenure_core::queries::{Queries, Answer, Query, QueryStep, Ttl};
//! use tenure_core::names::{Names, Token};
//! use tenure_core::time::Tick;
//!
//! let now = Tick::from_micros(0);
//! let mut queries = Queries::new(Names::new("lock:", "doc")?, Duration::from_secs(10));
//! let id = queries.start_query(now, &Query::Inspect { name: b"a" })?;
//!
//! assert_eq!(queries.next_ready_query(), Some(id));
//! assert!(matches!(queries.step(id), Some(QueryStep::Read { keys }) if keys[0] == b"lock:a"));
//! let token = Token::new("web-1:4711", 0, &[7; 16], 1);
//! queries.handle_stored_token(id, Some(token.as_bytes()));
//! queries.handle_last_fence(id, None);
//! queries.handle_ttl(now, id, Ttl::Remaining(Duration::from_secs(9)));
//!
//! let answer = queries.poll_result().unwrap();
//! let Ok(Answer::Inspected(Some(found))) = answer.result else { panic!() };
//! assert_eq!(found.label.as_deref(), Some("web-1:4711"));
//! # Ok::<(), tenure_core::error::ConfigError>(())
//! ```

mod answer;
mod progress;

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::time::Duration;

use crate::decimal;
use crate::error::{ConfigError, ConnectionFault, Failure};
use crate::leases::ErrorReport;
use crate::names::{Names, Token, escape_text};
use crate::record::KeyInfo;
use crate::time::{Deadline, DeadlineReason, Tick, micros};
pub use answer::{Answer, LockInfo, LockList, StoreFacts, Warning};
use progress::Progress;

/// The maximum number of times that a list query restarts after losing the connection.
const MAX_RESTARTS: u8 = 3;

/// A query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query<'a> {
    /// Returns the holder of a lock.
    Inspect {
        /// The name of the lock, 1 to 1,024 bytes.
        name: &'a [u8],
    },
    /// Returns the names of the locks that are held, with their holders.
    List {
        /// The prefix of the names to list. An empty prefix matches all names.
        start: &'a [u8],
        /// The maximum number of names to return.
        limit: usize,
    },
    /// Releases a lock by force, no matter which client holds the lock.
    ForceRelease {
        /// The name of the lock, 1 to 1,024 bytes.
        name: &'a [u8],
    },
    /// Releases a lock only if the value of its key is `token`.
    ReleaseByToken {
        /// The name of the lock, 1 to 1,024 bytes.
        name: &'a [u8],
        /// The holder's token. It must match the key's value byte for byte. Anyone who knows this token can release the lock.
        token: &'a [u8],
    },
    /// Returns what the store reports about itself.
    StoreInfo,
}

/// Identifies a query. Identifiers are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueryId(u64);

/// The result of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryResult {
    /// The ID of the query.
    pub id: QueryId,
    /// The answer, or the reason why there is none.
    pub result: Result<Answer, ErrorReport>,
}

/// The next step of a query, for the store to execute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryStep<'a> {
    /// Read the token, the last fence and the TTL of each of these keys. For each key, call
    /// [`handle_stored_token`](Queries::handle_stored_token), [`handle_last_fence`](Queries::handle_last_fence) and
    /// [`handle_ttl`](Queries::handle_ttl), in this order.
    Read {
        /// The keys to read, at most 60.
        keys: &'a [Vec<u8>],
    },
    /// Read one page of the keys that begin with `start`. Then call [`handle_page`](Queries::handle_page).
    Scan {
        /// The cursor from which to continue. 0 for the first page.
        cursor: u64,
        /// The prefix of the keys to find.
        start: &'a [u8],
        /// A glob pattern that matches all keys that begin with `start`.
        pattern: &'a [u8],
        /// The approximate number of keys to scan.
        count: u64,
    },
    /// Release the lock by removing the token from `key`. Then call [`handle_force_release_reply`](Queries::handle_force_release_reply).
    ForceRelease {
        /// The key.
        key: &'a [u8],
        /// The label of the client that removes the token. The store records this label, so that the holder can find out who released the
        /// lock.
        released_by: &'a str,
        /// If set, the store removes only this token. If the key contains a different token, the store replies as if the lock were free.
        expected_token: Option<&'a [u8]>,
    },
    /// Read information about the store itself, and add it to [`store_facts`](Queries::store_facts). Then call
    /// [`finish_store_info_query`](Queries::finish_store_info_query).
    StoreInfo,
}

/// The remaining time to live of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// The key does not exist.
    KeyNotFound,
    /// The key never expires.
    NeverExpires,
    /// The key has no fixed expiry time. It exists until the holder's session ends.
    UntilSessionEnds,
    /// The key expires after this time.
    Remaining(Duration),
}

#[derive(Clone, Debug)]
struct ActiveQuery {
    progress: Progress,
    /// The information received so far about the current key.
    lock_info: Option<LockInfo>,
    /// The last fence of the current key.
    last_fence: Option<u64>,
    /// If the current key is a shared lock on Redis: the token and the expiry time of each holder.
    shared_holders: Vec<(Vec<u8>, u64)>,
    /// The time at which the query times out.
    deadline: Tick,
    /// Whether the current step is in flight: [`Queries::next_ready_query`] has returned it, but its reply has not arrived.
    is_sent: bool,
    /// Whether the caller has cancelled the query. If so, the result is discarded.
    is_cancelled: bool,
}

/// The table of queries. See the [module documentation](self).
#[derive(Clone, Debug)]
pub struct Queries {
    names: Names,
    pending: BTreeMap<QueryId, ActiveQuery>,
    deadlines: BTreeSet<(Tick, QueryId)>,
    ready_queries: VecDeque<QueryId>,
    results: VecDeque<QueryResult>,
    timeout: Duration,
    last_id: u64,
    /// The reason why there is no connection to the store.
    connection_error: Option<ErrorReport>,
}

impl Queries {
    /// Creates an empty table of queries. A query fails if it has no result after `timeout`.
    ///
    /// For a list query, the timeout starts again after each page of results. But once a lost connection has forced the query to start
    /// over, its deadline stays fixed.
    pub fn new(names: Names, timeout: Duration) -> Queries {
        Queries {
            names,
            pending: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            ready_queries: VecDeque::new(),
            results: VecDeque::new(),
            timeout,
            last_id: 0,
            connection_error: None,
        }
    }

    // ---- getters ----

    /// Returns `true` if there are no pending queries.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether any query is queued for [`next_ready_query`](Queries::next_ready_query). `next_ready_query` can still return `None`,
    /// because it skips queries that have ended in the meantime.
    pub(crate) fn has_ready_queries(&self) -> bool {
        !self.ready_queries.is_empty()
    }

    /// Returns when to call [`handle_timeout`](Queries::handle_timeout).
    pub fn timer(&self) -> Deadline {
        match self.deadlines.first() {
            Some((deadline, _)) => Deadline::At(*deadline, DeadlineReason::WaitTimeout),
            None => Deadline::Never,
        }
    }

    /// Returns the current step of a query. `None` if the query has ended.
    pub fn step(&self, id: QueryId) -> Option<QueryStep<'_>> {
        let pending = self.pending.get(&id)?;
        Some(pending.progress.step(self.names.label()))
    }

    pub(crate) fn names(&self) -> &Names {
        &self.names
    }

    // ---- requests ----

    /// Starts a query.
    ///
    /// # Errors
    /// [`ConfigError::Name`] if the name is not valid. In this case, no query starts.
    pub fn start_query(&mut self, now: Tick, query: &Query<'_>) -> Result<QueryId, ConfigError> {
        let progress = Progress::new(&self.names, query)?;
        self.last_id += 1;
        let id = QueryId(self.last_id);
        let deadline = now + self.timeout;
        let pending = ActiveQuery {
            progress,
            lock_info: None,
            last_fence: None,
            shared_holders: Vec::new(),
            deadline,
            is_sent: false,
            is_cancelled: false,
        };
        self.pending.insert(id, pending);
        self.deadlines.insert((deadline, id));
        self.ready_queries.push_back(id);
        Ok(id)
    }

    /// Cancels a query. Set `unsent` to `true` if no byte of the query's current step has been sent.
    ///
    /// A query that force-releases a lock is an exception: once sent, it stays pending until its reply arrives. The client needs the reply,
    /// because it must notify any requests in this process that hold the lock or wait for it.
    pub fn cancel_query(&mut self, id: QueryId, unsent: bool) {
        let is_unanswered_force_release = self.is_unanswered_force_release(id, unsent);
        match self.pending.get_mut(&id) {
            Some(pending) if is_unanswered_force_release => pending.is_cancelled = true,
            _ => drop(self.remove_pending_query(id)),
        }
        self.results.retain(|result| result.id != id);
    }

    // ---- outputs ----

    /// Returns the next query that has a [`step`](Queries::step) to execute. Call this only when the store can accept a step.
    pub fn next_ready_query(&mut self) -> Option<QueryId> {
        loop {
            let id = self.ready_queries.pop_front()?;
            if let Some(pending) = self.pending.get_mut(&id) {
                pending.is_sent = true;
                return Some(id);
            }
        }
    }

    /// Returns the next result.
    pub fn poll_result(&mut self) -> Option<QueryResult> {
        self.results.pop_front()
    }

    // ---- inputs ----

    /// Handles the token stored in one of the keys of a [`QueryStep::Read`]. The store must report the keys in order. It is enough to pass
    /// the first 256 bytes of the token. Pass `None` if the key's value is not a string.
    pub fn handle_stored_token(&mut self, id: QueryId, token: Option<&[u8]>) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.lock_info = Some(LockInfo::of(token));
        }
    }

    /// Handles the result of a [`QueryStep::Read`] for one key: the key's tokens, last fence and TTL. Call this for each key in order. If
    /// the lock is held but `info.remaining` is `None`, this method uses `default_ttl` as the TTL.
    pub fn handle_key_info(&mut self, now: Tick, id: QueryId, info: &KeyInfo, default_ttl: Ttl) {
        self.save_holders(id, info.tokens.iter().map(|token| &**token));
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.last_fence = info.fence;
        }
        let ttl = match info.tokens.is_empty() {
            true => Ttl::KeyNotFound,
            false => info.remaining.map_or(default_ttl, Ttl::Remaining),
        };
        self.handle_ttl(now, id, ttl);
    }

    /// Records the holders of the current key, in the order in which they requested the lock.
    fn save_holders<'a>(&mut self, id: QueryId, tokens: impl Iterator<Item = &'a [u8]>) {
        let mut tokens: Vec<&[u8]> = tokens.collect();
        tokens.sort_by_key(|token| Token::parse(token).and_then(|token| token.requested_at_ms));
        let mut tokens = tokens.into_iter();
        self.handle_stored_token(id, Some(tokens.next().unwrap_or_default()));
        let pending = self.pending.get_mut(&id);
        if let Some(lock_info) = pending.and_then(|pending| pending.lock_info.as_mut()) {
            (
                lock_info.other_holders,
                lock_info.other_holder_request_times_ms,
            ) = tokens
                .filter_map(Token::parse)
                .map(|token| (token.label.into(), token.requested_at_ms))
                .unzip();
        }
    }

    /// Stores the list of holders that Redis has returned for a shared lock. Each entry is a token and its expiry time in milliseconds. The
    /// list may include holders whose leases have expired.
    pub(crate) fn handle_shared_holders(&mut self, id: QueryId, holders: Vec<(Vec<u8>, u64)>) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.shared_holders = holders;
        }
    }

    /// Adds the holders of a shared lock to the result, unless their leases have expired.
    fn add_unexpired_holders(&mut self, id: QueryId, ttl: Ttl) {
        let pending = self.pending.get_mut(&id);
        let holders = pending.map_or(Vec::new(), |pending| {
            core::mem::take(&mut pending.shared_holders)
        });
        let Some(&(_, last_expiry)) = holders.iter().max_by_key(|(_, expiry)| expiry) else {
            return;
        };
        // The key expires together with its last holder, at `last_expiry`. So the server's current time is `last_expiry` minus the key's
        // TTL.
        let server_now_ms = match ttl {
            Ttl::Remaining(left) => last_expiry.saturating_sub(micros(left) / 1_000),
            _ => 0,
        };
        let live = holders
            .iter()
            .filter(|(_, expiry)| *expiry >= server_now_ms);
        self.save_holders(id, live.map(|(token, _)| &token[..]));
    }

    /// Records the last fencing token of the query's current key. `counter` contains the fencing token as decimal digits, or is `None` if
    /// the store has no fencing token for this key. Call this after [`handle_stored_token`](Queries::handle_stored_token).
    pub fn handle_last_fence(&mut self, id: QueryId, counter: Option<&[u8]>) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.last_fence = counter.and_then(decimal::parse);
        }
    }

    /// Handles the TTL of the current key. This must be the last call for each key.
    pub fn handle_ttl(&mut self, now: Tick, id: QueryId, ttl: Ttl) {
        self.add_unexpired_holders(id, ttl);
        let Some(pending) = self.pending.get_mut(&id) else {
            return;
        };
        let lock_info = pending.lock_info.take().and_then(|lock_info| {
            lock_info
                .with_last_fence(pending.last_fence.take())
                .with_ttl_unless_gone(ttl)
        });
        match &mut pending.progress {
            Progress::Inspect { .. } => self.finish(id, Ok(Answer::Inspected(lock_info))),
            Progress::List(list) => {
                if list.handle_lock_info(&self.names, lock_info) {
                    self.continue_list_query(now, id);
                }
            }
            Progress::ForceRelease { .. } | Progress::StoreInfo(_) => {}
        }
    }

    /// Handles a page of keys. `cursor` is the start of the next page, or 0 if this is the last page.
    pub fn handle_page<'a>(
        &mut self,
        now: Tick,
        id: QueryId,
        cursor: u64,
        keys: impl Iterator<Item = &'a [u8]>,
    ) {
        let progress = self
            .pending
            .get_mut(&id)
            .map(|pending| &mut pending.progress);
        if let Some(Progress::List(list)) = progress {
            list.handle_page(&self.names, cursor, keys);
            self.continue_list_query(now, id);
        }
    }

    /// Handles the reply to a [`QueryStep::ForceRelease`]. `removed` is `None` if there was nothing to remove.
    pub fn handle_force_release_reply(&mut self, id: QueryId, removed: Option<LockInfo>) {
        let removed = removed.map(|removed| removed.with_last_fence(None));
        self.finish(id, Ok(Answer::Removed(removed)));
    }

    /// Returns the facts collected so far for a [`Query::StoreInfo`], so that the caller can add more.
    pub fn store_facts(&mut self, id: QueryId) -> Option<&mut StoreFacts> {
        match &mut self.pending.get_mut(&id)?.progress {
            Progress::StoreInfo(store_facts) => Some(store_facts),
            _ => None,
        }
    }

    /// Ends a [`Query::StoreInfo`]. Call this after all facts were added to [`store_facts`](Queries::store_facts).
    pub fn finish_store_info_query(&mut self, id: QueryId) {
        if let Some(store_facts) = self.store_facts(id).map(core::mem::take) {
            self.finish(id, Ok(Answer::StoreInfo(store_facts)));
        }
    }

    /// Ends a query with an error, because the store has refused the query and executed nothing.
    pub fn finish_with_error(&mut self, id: QueryId, failure: Failure, text: &[u8]) {
        self.finish(id, Err(error_report(failure, text)));
    }

    /// Handles the loss of the connection while a step was waiting for its reply. Set `maybe_executed` to `true` if any part of the step
    /// was sent.
    pub fn handle_no_reply(&mut self, id: QueryId, maybe_executed: bool, fault: ConnectionFault) {
        let Some(pending) = self.pending.get_mut(&id) else {
            return;
        };
        let failure = match &mut pending.progress {
            Progress::ForceRelease { .. } if maybe_executed => Failure::OutcomeUnknown,
            Progress::List(list) if list.restart_count == MAX_RESTARTS => {
                Failure::Connection(fault)
            }
            progress => {
                progress.restart();
                return self.schedule(id);
            }
        };
        self.finish_with_error(id, failure, &[]);
    }

    /// Handles a new connection to the store.
    pub fn handle_connection_up(&mut self) {
        self.connection_error = None;
    }

    /// Handles a connection that failed or was lost. If the failure is permanent, all pending queries fail.
    pub fn handle_connection_failed(&mut self, failure: Failure, text: &[u8]) {
        let error = error_report(failure, text);
        if !failure.is_temporary() {
            while let Some((id, _)) = self.pending.first_key_value() {
                self.finish(*id, Err(error.clone()));
            }
        }
        self.connection_error = Some(error);
    }

    /// Ends the queries that have timed out. The `withdraw` callback tries to remove a query's current step from the transmit buffer. It
    /// must return `false` if any byte of the step has been sent.
    pub fn handle_timeout(&mut self, now: Tick, mut withdraw: impl FnMut(QueryId) -> bool) {
        while let Some((_, id)) = self
            .deadlines
            .first()
            .copied()
            .filter(|(deadline, _)| *deadline <= now)
        {
            let error = match (
                &self.connection_error,
                self.is_unanswered_force_release(id, withdraw(id)),
            ) {
                (_, true) => error_report(Failure::OutcomeUnknown, &[]),
                (Some(connection_error), _) => connection_error.clone(),
                (None, _) => error_report(Failure::NoReply, &[]),
            };
            self.finish(id, Err(error));
        }
    }

    /// Ends all queries. Call this when the client closes. The `withdraw` callback tries to remove a query's pending commands from the
    /// transmit buffer. It must return `false` if any byte of these commands has been sent.
    pub fn close(&mut self, mut withdraw: impl FnMut(QueryId) -> bool) {
        while let Some((id, _)) = self.pending.first_key_value() {
            let id = *id;
            let failure = match self.is_unanswered_force_release(id, withdraw(id)) {
                true => Failure::OutcomeUnknown,
                false => Failure::Closed,
            };
            self.finish_with_error(id, failure, &[]);
        }
    }

    // ---- helpers ----

    /// Whether the query has sent a [`QueryStep::ForceRelease`] and is waiting for the reply. If so, the lock may already be released.
    fn is_unanswered_force_release(&self, id: QueryId, unsent: bool) -> bool {
        self.pending.get(&id).is_some_and(|pending| {
            pending.is_sent && !unsent && matches!(pending.progress, Progress::ForceRelease { .. })
        })
    }

    /// Schedules the next step of a list query, or reports the result if the list is complete.
    fn continue_list_query(&mut self, now: Tick, id: QueryId) {
        let Some(pending) = self.pending.get_mut(&id) else {
            return;
        };
        let Progress::List(list) = &mut pending.progress else {
            return;
        };
        if let Some(list_result) = list.take_if_complete() {
            return self.finish(id, Ok(Answer::Listed(list_result)));
        }
        // Extend the deadline after each step, unless a lost connection has forced the query to start over. A query that keeps starting
        // over must eventually time out.
        if list.restart_count == 0 {
            self.deadlines.remove(&(pending.deadline, id));
            pending.deadline = pending.deadline.max(now + self.timeout);
            self.deadlines.insert((pending.deadline, id));
        }
        self.schedule(id);
    }

    /// Queues the current step of a query to be sent or resent.
    pub(crate) fn schedule(&mut self, id: QueryId) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.is_sent = false;
            self.ready_queries.push_back(id);
        }
    }

    fn finish(&mut self, id: QueryId, result: Result<Answer, ErrorReport>) {
        if self
            .remove_pending_query(id)
            .is_some_and(|pending| !pending.is_cancelled)
        {
            self.results.push_back(QueryResult { id, result });
        }
    }

    fn remove_pending_query(&mut self, id: QueryId) -> Option<ActiveQuery> {
        let pending = self.pending.remove(&id)?;
        self.deadlines.remove(&(pending.deadline, id));
        Some(pending)
    }
}

fn error_report(failure: Failure, text: &[u8]) -> ErrorReport {
    let text = (!text.is_empty()).then(|| escape_text(text).into());
    ErrorReport { failure, text }
}
