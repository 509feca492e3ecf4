//! Queries that do not belong to a lease: inspect a lock, list the locks that are held, release a
//! lock by force, or read and change its stored result.
//!
//! [`Queries`] tracks the pending queries and works with any store. The caller gets each
//! [`QueryStep`] from `Queries`, executes the step on the store, and passes the [`QueryReply`] to
//! [`Queries::handle_reply`]. Each query ends with one [`QueryResult`], unless the caller
//! [cancels](Queries::cancel_query) the query. For Redis and Valkey, [`commands`](crate::commands)
//! translates the steps into commands, and [`redis`](crate::redis) sends them.
//!
//! If the connection is lost, read-only queries are retried. A query that releases a lock is
//! retried only if it has not been sent yet. If it was already sent, it fails with
//! [`Failure::OutcomeUnknown`], because the store may have executed it.
//!
//! ```
//! use core::time::Duration;
//! use tenure_core::queries::{Queries, Answer, Query, QueryReply, QueryStep};
//! use tenure_core::names::{Names, Token};
//! use tenure_core::record::KeyInfo;
//! use tenure_core::time::Tick;
//!
//! let now = Tick::from_micros(0);
//! let mut queries = Queries::new(Names::new("lock:", "doc")?, Duration::from_secs(10));
//! let id = queries.start_query(now, &Query::Inspect { name: "a".into() })?;
//!
//! assert_eq!(queries.next_ready_query(), Some(id));
//! assert!(matches!(queries.step(id), Some(QueryStep::Read { keys }) if *keys[0] == *b"lock:a"));
//! let token = Token::new("web-1:4711", 0, &[7; 16], 1);
//! let key = KeyInfo {
//!     tokens: vec![token.as_bytes().into()],
//!     remaining: Some(Duration::from_secs(9)),
//!     fence: None,
//! };
//! queries.handle_reply(now, id, QueryReply::of_keys([key], false));
//!
//! let answer = queries.poll_result().unwrap();
//! let Ok(Answer::Inspected(Some(found))) = answer.result else { panic!() };
//! assert_eq!(found.label.as_deref(), Some("web-1:4711"));
//! # Ok::<(), tenure_core::error::ConfigError>(())
//! ```

mod answer;
mod data;
mod data_steps;
mod data_window;
mod list;
mod results;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

use crate::error::{ConfigError, ConnectionFault, Failure};
use crate::fenced_write::WriteResult;
use crate::leases::ErrorReport;
use crate::names::Names;
use crate::record::{KeyInfo, QueueInfo};
use crate::replicas::Demand;
use crate::store::{Bytes, ErrorText};
use crate::time::{Deadline, DeadlineReason, Tick};
pub use answer::{Answer, LockInfo, LockList, StoreFacts, Warning};
pub use data::DataArgs;
use data_steps::DataSteps;
use list::ListProgress;
pub(crate) use list::ListedServers;
pub use results::{EvictedKeys, Eviction, ResultArgs, ResultChange};

/// The maximum number of times that a list query starts over, as after a lost connection.
const MAX_RESTARTS: u8 = 3;

/// A query.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Query {
    /// Returns the holder of a lock.
    Inspect {
        /// The name of the lock, 1 to 1,024 bytes.
        name: Bytes,
    },
    /// Returns the names of the locks that are held, with their holders.
    List {
        /// The prefix of the names to list. An empty prefix matches all names.
        start: Bytes,
        /// The maximum number of names to return.
        limit: usize,
    },
    /// Releases a lock by force, no matter which client holds the lock.
    ForceRelease {
        /// The name of the lock, 1 to 1,024 bytes.
        name: Bytes,
    },
    /// Releases a lock only if the value of its key is `token`.
    ReleaseByToken {
        /// The name of the lock, 1 to 1,024 bytes.
        name: Bytes,
        /// The holder's token. It must match the key's value byte for byte. Anyone who knows this
        /// token can release the lock.
        token: Bytes,
    },
    /// Returns what the store reports about itself.
    StoreInfo,
    /// Reads or changes the stored result of a lock.
    StoredResult {
        /// The name of the lock, 1 to 1,024 bytes.
        name: Bytes,
        /// What to write. `None` reads the result.
        change: Option<ResultChange>,
    },
    /// Returns whether the server that has a lock evicts keys. Only for Redis and Valkey.
    Eviction {
        /// The name of the lock, 1 to 1,024 bytes.
        name: Bytes,
    },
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

/// The next step of a query, for the store to execute. The store answers with the [`QueryReply`] of
/// the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum QueryStep {
    /// Read the tokens, the last fence and the TTL of each of these keys.
    Read {
        /// The keys to read, at most 60.
        keys: Vec<Bytes>,
    },
    /// Read one page of the keys that begin with `start`.
    Scan {
        /// The prefix of the keys to find.
        start: Bytes,
        /// The cursor from which to continue. 0 for the first page.
        cursor: u64,
        /// The approximate number of keys to scan.
        count: u64,
    },
    /// Release a lock by removing the token from its key.
    ForceRelease(ForceReleaseArgs),
    /// Read information about the store itself.
    StoreInfo,
    /// Read or change a stored result. The reply to a change is [`QueryReply::ResultChanged`].
    StoredResult(ResultArgs),
    /// Read whether the server evicts keys.
    Eviction {
        /// A key of that server.
        key: Bytes,
    },
    /// Write or read the caller's own data. Only a client of Redis or Valkey starts this step.
    Data(DataArgs),
}

impl QueryStep {
    /// Returns whether the step removes something unconditionally. Sending it twice could remove
    /// what another client has written since.
    fn is_forced(&self) -> bool {
        match self {
            QueryStep::ForceRelease(_) => true,
            QueryStep::StoredResult(args) => args.change == Some(ResultChange::forget()),
            QueryStep::Read { .. }
            | QueryStep::Scan { .. }
            | QueryStep::StoreInfo
            | QueryStep::Data(_)
            | QueryStep::Eviction { .. } => false,
        }
    }
}

/// The arguments of a [`QueryStep::ForceRelease`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForceReleaseArgs {
    /// The key of the lock.
    pub key: Bytes,
    /// The label of the client that removes the token. The store records this label, so that the
    /// holder can find out who released the lock.
    pub released_by: Box<str>,
    /// If set, the store removes only this token. If the key contains a different token, the store
    /// replies as if the lock were free.
    pub expected_token: Option<Bytes>,
}

/// The reply of a store to a [`QueryStep`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum QueryReply {
    /// The holder of each key, in the order of the keys. `None` if the lock is free.
    Read(Vec<Option<LockInfo>>),
    /// One page of keys.
    Scan {
        /// The start of the next page, or 0 if this is the last page.
        cursor: u64,
        /// The keys of this page.
        keys: Vec<Bytes>,
    },
    /// The holder that was removed. `None` if there was nothing to remove.
    ForceRelease(Option<LockInfo>),
    /// What the store reports about itself.
    StoreInfo(StoreFacts),
    /// The stored result. `None` if there is none, or if it has expired.
    StoredResult(Option<Bytes>),
    /// The reply to a [`ResultChange`].
    ResultChanged(bool),
    /// Whether the server evicts keys.
    Eviction(Eviction),
}

impl QueryReply {
    /// Returns the reply to a [`QueryStep::Read`]. Set `has_session_locks` if a key without a TTL
    /// exists only until its holder's session ends. Otherwise, such a key causes a
    /// [`Warning::NeverExpires`].
    pub fn of_keys(keys: impl IntoIterator<Item = KeyInfo>, has_session_locks: bool) -> QueryReply {
        let holder_of = |key: KeyInfo| {
            (!key.tokens.is_empty()).then(|| LockInfo::of_key(key, has_session_locks))
        };
        QueryReply::Read(keys.into_iter().map(holder_of).collect())
    }

    /// Adds the waiters and the limit to the reply to a [`QueryStep::Read`] of one key.
    #[must_use]
    pub fn with_queue(mut self, queue: &QueueInfo) -> QueryReply {
        if let QueryReply::Read(locks) = &mut self
            && let [Some(lock)] = &mut locks[..]
        {
            lock.set_queue(queue);
        }
        self
    }

    /// Returns the reply to a [`QueryStep::ForceRelease`]. `token` is `None` if there was nothing
    /// to remove.
    pub fn of_removed_token(token: Option<&[u8]>) -> QueryReply {
        QueryReply::ForceRelease(token.map(|token| LockInfo::of(Some(token))))
    }
}

/// The parts of a step's reply that have arrived. Redis needs several commands for one step, and
/// their replies arrive one at a time.
#[derive(Clone, Default)]
pub(crate) struct PartialQueryReply {
    /// The holders of the keys that were read completely.
    pub(crate) locks: Vec<Option<LockInfo>>,
    /// The information received so far about the current key.
    pub(crate) key: KeyInfo,
    /// If the current key is a shared lock: the token of each holder, and its expiry time in
    /// milliseconds. The list may include holders whose leases have expired.
    pub(crate) shared_holders: Vec<(Bytes, u64)>,
    /// The clock of the server, as Unix time in milliseconds. 0 if it is unknown.
    pub(crate) now_ms: u64,
    pub(crate) queue: QueueInfo,
    pub(crate) has_more_waiters: bool,
    pub(crate) facts: StoreFacts,
    pub(crate) evicted_keys: Option<EvictedKeys>,
}

#[derive(Clone)]
struct ActiveQuery {
    step: QueryStep,
    partial_reply: PartialQueryReply,
    /// `Some` for a list query. All other queries have only one step.
    list: Option<ListProgress>,
    /// The time at which the query times out.
    deadline: Tick,
    /// Whether the current step is in flight: [`Queries::next_ready_query`] has returned it, but
    /// its reply has not arrived.
    is_sent: bool,
    /// Whether the caller has cancelled the query. If so, the result is discarded.
    is_cancelled: bool,
}

/// The table of queries. See the [module documentation](self).
#[derive(Clone)]
pub struct Queries {
    names: Names,
    pending: BTreeMap<QueryId, ActiveQuery>,
    deadlines: BTreeSet<(Tick, QueryId)>,
    ready_queries: VecDeque<QueryId>,
    results: VecDeque<QueryResult>,
    timeout: Duration,
    pub(crate) last_id: u64,
    /// The reason why there is no connection to the store.
    connection_error: Option<ErrorReport>,
    /// Exists from the first fenced write or read.
    data: Option<Box<DataSteps>>,
}

impl Queries {
    /// Creates an empty table of queries. A query fails if it has no result after `timeout`.
    ///
    /// For a list query, the timeout starts again after each page of results.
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
            data: None,
        }
    }

    // ---- getters ----

    /// Returns `true` if there are no pending queries.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether [`poll_result`](Queries::poll_result) has a result.
    pub(crate) fn has_results(&self) -> bool {
        !self.results.is_empty()
    }

    /// Returns whether any query is queued for [`next_ready_query`](Queries::next_ready_query).
    /// `next_ready_query` can still return `None`, because it skips queries that have ended in the
    /// meantime.
    pub(crate) fn has_ready_queries(&self) -> bool {
        !self.ready_queries.is_empty()
    }

    /// Returns when to call [`handle_timeout`](Queries::handle_timeout).
    #[inline]
    pub fn timer(&self) -> Deadline {
        match self.deadlines.first() {
            Some((deadline, _)) => Deadline::At(*deadline, DeadlineReason::WaitTimeout),
            None => Deadline::Never,
        }
    }

    /// Returns the current step of a query. `None` if the query has ended.
    pub fn step(&self, id: QueryId) -> Option<&QueryStep> {
        Some(&self.pending.get(&id)?.step)
    }

    /// Returns which replicas have to confirm a query, if it makes such a change.
    pub(crate) fn demand_of(&self, id: QueryId) -> Option<Demand> {
        match self.step(id)? {
            QueryStep::StoredResult(args) => {
                let change = args.change.as_ref().filter(|it| it.needs_confirmation);
                change.map(|it| it.replicas)
            }
            QueryStep::Data(args) => args.writer.map(|_| args.replicas),
            _ => None,
        }
    }

    /// Returns the queries whose time is over.
    pub(crate) fn overdue(&self, now: Tick) -> impl Iterator<Item = QueryId> {
        let deadlines = self.deadlines.iter();
        deadlines.map_while(move |(at, id)| (*at <= now).then_some(*id))
    }

    pub(crate) fn is_pending(&self, id: QueryId) -> bool {
        self.pending.contains_key(&id)
    }

    /// Returns the current step of a query, and the parts of its reply that have arrived. `None` if
    /// the query has ended.
    pub(crate) fn step_with_partial_reply(
        &mut self,
        id: QueryId,
    ) -> Option<(&mut QueryStep, &mut PartialQueryReply)> {
        let pending = self.pending.get_mut(&id)?;
        Some((&mut pending.step, &mut pending.partial_reply))
    }

    /// Returns whether this is a query that lists locks.
    pub(crate) fn is_list(&self, id: QueryId) -> bool {
        self.pending
            .get(&id)
            .is_some_and(|pending| pending.list.is_some())
    }

    /// Returns whether this query lists locks, and has never started over.
    pub(crate) fn is_first_pass_of_list(&self, id: QueryId) -> bool {
        let list = self.pending.get(&id).and_then(|it| it.list.as_ref());
        list.is_some_and(|list| list.restart_count == 0)
    }

    /// Returns which servers a query scans. `None` unless it lists locks.
    pub(crate) fn listed_servers(&mut self, id: QueryId) -> Option<&mut ListedServers> {
        Some(&mut self.pending.get_mut(&id)?.list.as_mut()?.servers)
    }

    pub(crate) fn names(&self) -> &Names {
        &self.names
    }

    // ---- requests ----

    /// Starts a query.
    ///
    /// # Errors
    /// [`ConfigError::Name`] if the name is not valid. In this case, no query starts.
    pub fn start_query(&mut self, now: Tick, query: &Query) -> Result<QueryId, ConfigError> {
        let force_release = |key, expected_token: Option<&[u8]>| {
            QueryStep::ForceRelease(ForceReleaseArgs {
                key,
                released_by: self.names.label().into(),
                expected_token: expected_token.map(Bytes::from),
            })
        };
        let mut list = None;
        let step = match query {
            Query::Inspect { name } => QueryStep::Read {
                keys: [self.key_of(name)?].into(),
            },
            Query::List { start, limit } => {
                let start = self.names.key_prefix(start)?.into();
                list.insert(ListProgress::new(start, *limit)).scan_step()
            }
            Query::ForceRelease { name } => force_release(self.key_of(name)?, None),
            Query::ReleaseByToken { name, token } => force_release(self.key_of(name)?, Some(token)),
            Query::StoreInfo => QueryStep::StoreInfo,
            Query::Eviction { name } => QueryStep::Eviction {
                key: self.key_of(name)?,
            },
            Query::StoredResult { name, change } => QueryStep::StoredResult(ResultArgs {
                key: self.key_of(name)?,
                change: change.clone(),
            }),
        };
        Ok(self.start_step(now, step, list))
    }

    fn start_step(&mut self, now: Tick, step: QueryStep, list: Option<ListProgress>) -> QueryId {
        // Without a connection, nobody takes queries, so each one would leave its id behind.
        if self.ready_queries.len() > 2 * self.pending.len() {
            self.ready_queries
                .retain(|id| self.pending.contains_key(id));
        }

        self.last_id += 1;
        let id = QueryId(self.last_id);
        let deadline = now + self.timeout;
        let pending = ActiveQuery {
            step,
            partial_reply: PartialQueryReply::default(),
            list,
            deadline,
            is_sent: false,
            is_cancelled: false,
        };
        self.pending.insert(id, pending);
        self.deadlines.insert((deadline, id));
        self.ready_queries.push_back(id);
        id
    }

    /// Cancels a query. Set `unsent` to `true` if no byte of the query's current step has been
    /// sent.
    ///
    /// A query that force-releases a lock is an exception: once sent, it stays pending until its
    /// reply arrives. The client needs the reply, because it must notify any requests in this
    /// process that hold the lock or wait for it.
    pub fn cancel_query(&mut self, id: QueryId, unsent: bool) {
        let is_unanswered_force_release = self.is_unanswered_force_release(id, unsent);
        match self.pending.get_mut(&id) {
            Some(pending) if is_unanswered_force_release => pending.is_cancelled = true,
            _ => drop(self.remove_pending_query(id)),
        }
        self.results.retain(|result| result.id != id);
    }

    // ---- outputs ----

    /// Returns the next query that has a [`step`](Queries::step) to execute. Call this only when
    /// the store can accept a step.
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

    /// Handles the reply to the current step of a query. A [`QueryReply::Read`] must have one entry
    /// for each key of the step. If it has fewer, the reply is ignored, and the query times out.
    pub fn handle_reply(&mut self, now: Tick, id: QueryId, reply: QueryReply) {
        let Some(pending) = self.pending.get_mut(&id) else {
            return;
        };
        let Some(list) = &mut pending.list else {
            let answer = match reply {
                QueryReply::Read(mut locks) if !locks.is_empty() => {
                    Answer::Inspected(locks.remove(0))
                }
                QueryReply::ForceRelease(removed) => Answer::Removed(removed),
                QueryReply::StoreInfo(facts) => Answer::StoreInfo(facts),
                QueryReply::Eviction(eviction) => Answer::Eviction(eviction),
                QueryReply::StoredResult(result) => Answer::StoredResult(result),
                QueryReply::ResultChanged(is_changed) => Answer::ResultChanged(is_changed),
                _ => return,
            };
            return self.finish(id, Ok(answer));
        };
        match (&pending.step, reply) {
            (QueryStep::Read { keys }, QueryReply::Read(locks)) if locks.len() >= keys.len() => {
                list.add_locks(&self.names, keys, locks);
            }
            (_, QueryReply::Scan { cursor, keys }) => list.add_page(&self.names, cursor, keys),
            _ => return,
        }
        let Some(next_step) = list.next_step() else {
            let answer = Answer::Listed(list.take_result());
            return self.finish(id, Ok(answer));
        };
        pending.step = next_step;
        // Extend the deadline after each step. `MAX_RESTARTS` ends a list that keeps starting over.
        self.deadlines.remove(&(pending.deadline, id));
        pending.deadline = pending.deadline.max(now + self.timeout);
        self.deadlines.insert((pending.deadline, id));
        self.schedule(id);
    }

    /// Only an earlier query extends a deadline, so every read ends.
    pub(crate) fn extend_later_reads(&mut self, now: Tick, answered: QueryId) {
        // Renewing the deadlines of a burst after each of its batches would take quadratic time.
        let is_due = |(at, _): &&(Tick, QueryId)| *at < now + self.timeout * 3 / 4;
        for (at, id) in Vec::from_iter(self.deadlines.iter().take_while(is_due).copied()) {
            let pending = self.pending.get_mut(&id).expect("a deadline has its query");
            if id > answered
                && matches!(&pending.step, QueryStep::StoredResult(it) if it.change.is_none())
            {
                pending.deadline = now + self.timeout;
                self.deadlines.remove(&(at, id));
                self.deadlines.insert((pending.deadline, id));
            }
        }
    }

    /// Ends a query with an error, and does not retry it.
    pub fn finish_with_error(&mut self, id: QueryId, failure: Failure, text: impl Into<ErrorText>) {
        self.finish(id, Err(ErrorReport::new(failure, text.into())));
    }

    /// Handles the loss of the connection while a step was waiting for its reply. Set
    /// `maybe_executed` to `true` if any part of the step was sent.
    pub fn handle_no_reply(&mut self, id: QueryId, maybe_executed: bool, fault: ConnectionFault) {
        let Some(pending) = self.pending.get_mut(&id) else {
            return;
        };
        if maybe_executed && pending.step.is_forced() {
            return self.finish_with_error(id, Failure::OutcomeUnknown, ErrorText::default());
        }
        if let QueryStep::Data(args) = &mut pending.step {
            args.may_have_run |= maybe_executed;
        }
        if let Some(list) = &mut pending.list {
            if list.restart_count == MAX_RESTARTS {
                return self.finish_with_error(
                    id,
                    Failure::Connection(fault),
                    ErrorText::default(),
                );
            }
            pending.step = list.restart();
        }
        self.schedule(id);
    }

    /// Handles a new connection to the store.
    pub fn handle_connection_up(&mut self) {
        self.connection_error = None;
    }

    /// Handles a connection that failed or was lost. If the failure is permanent, all pending
    /// queries fail.
    pub fn handle_connection_failed(&mut self, failure: Failure, text: impl Into<ErrorText>) {
        let text = text.into();
        if !failure.is_temporary() {
            while let Some((id, _)) = self.pending.first_key_value() {
                self.finish_with_error(*id, failure, text.clone());
            }
        }
        self.note_connection_failure(failure, text);
    }

    /// Keeps the failure for the queries that time out before there is a connection.
    pub(crate) fn note_connection_failure(&mut self, failure: Failure, text: ErrorText) {
        self.connection_error = Some(ErrorReport::new(failure, text));
    }

    /// Ends the queries that have timed out. The `withdraw` callback tries to remove a query's
    /// current step from the transmit buffer. It must return `false` if any byte of the step has
    /// been sent.
    pub fn handle_timeout(&mut self, now: Tick, mut withdraw: impl FnMut(QueryId) -> bool) {
        while let Some(&(_, id)) = self.deadlines.first().filter(|(at, _)| *at <= now) {
            let may_have_released = self.is_unanswered_force_release(id, withdraw(id));
            let error = match &self.connection_error {
                _ if may_have_released => {
                    ErrorReport::new(Failure::OutcomeUnknown, ErrorText::default())
                }
                Some(connection_error) => connection_error.clone(),
                None => ErrorReport::new(Failure::NoReply, ErrorText::default()),
            };
            self.finish(id, Err(error));
        }
    }

    /// Ends all queries. Call this when the client closes. The `withdraw` callback tries to remove
    /// a query's pending commands from the transmit buffer. It must return `false` if any byte of
    /// these commands has been sent.
    pub fn close(&mut self, mut withdraw: impl FnMut(QueryId) -> bool) {
        while let Some((&id, _)) = self.pending.first_key_value() {
            let failure = if self.is_unanswered_force_release(id, withdraw(id)) {
                Failure::OutcomeUnknown
            } else {
                Failure::Closed
            };
            self.finish_with_error(id, failure, ErrorText::default());
        }
    }

    // ---- helpers ----

    /// Whether the query has sent a [`QueryStep::ForceRelease`] and is waiting for the reply. If
    /// so, the lock may already be released.
    pub(crate) fn is_unanswered_force_release(&self, id: QueryId, unsent: bool) -> bool {
        self.pending
            .get(&id)
            .is_some_and(|pending| pending.is_sent && !unsent && pending.step.is_forced())
    }

    /// Whether the query changes something, so that it must not reach the server late.
    pub(crate) fn is_unanswered_change(&self, id: QueryId) -> bool {
        let is_write =
            matches!(self.step(id), Some(QueryStep::Data(args)) if args.writer.is_some());
        is_write || self.is_unanswered_force_release(id, false)
    }

    fn key_of(&self, name: &[u8]) -> Result<Bytes, ConfigError> {
        let mut key = Vec::new();
        self.names.write_key(name, &mut key).map(|()| key.into())
    }

    /// Queues the current step of a query to be sent or resent. Discards a partial reply, because
    /// the client may reconnect to a different server.
    pub(crate) fn schedule(&mut self, id: QueryId) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.is_sent = false;
            pending.partial_reply = PartialQueryReply::default();
            // A write that is sent again must stay ahead of later ones.
            let position = self.ready_queries.partition_point(|other| *other < id);
            self.ready_queries.insert(position, id);
        }
    }

    /// Ends a query whose write counts.
    pub(crate) fn finish_write(&mut self, id: QueryId) {
        let answer = match self.step(id) {
            Some(QueryStep::Data(_)) => Answer::Written(WriteResult::Done),
            _ => Answer::ResultChanged(true),
        };
        self.finish(id, Ok(answer));
    }

    pub(crate) fn finish(&mut self, id: QueryId, result: Result<Answer, ErrorReport>) {
        let pending = self.remove_pending_query(id);
        if pending.is_some_and(|pending| !pending.is_cancelled) {
            self.results.push_back(QueryResult { id, result });
        }
    }

    fn remove_pending_query(&mut self, id: QueryId) -> Option<ActiveQuery> {
        let pending = self.pending.remove(&id)?;
        self.deadlines.remove(&(pending.deadline, id));
        if let QueryStep::Data(args) = &pending.step {
            self.end_data_step(id, args);
        }
        Some(pending)
    }
}

// Shows only numbers, because the steps of queries and their partial replies contain tokens.
impl fmt::Debug for Queries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queries")
            .field("pending", &self.pending.len())
            .field("results", &self.results.len())
            .finish_non_exhaustive()
    }
}
