//! Queries that do not belong to a lease: inspect a lock, list the locks that are held, or release a lock by force.
//!
//! [`Queries`] is the table of the queries that have no result yet. The table does not depend on a protocol. It returns each [`QueryStep`]
//! that a store has to execute, and has a method for each kind of reply. Each query ends with one [`QueryResult`], unless the caller
//! [drops](Queries::cancel_query) the query. [`redis`](crate::redis) executes the steps on its connection, with the commands of
//! [`commands`](crate::commands).
//!
//! If the connection dies, a query that only reads is sent again. If the store has perhaps executed a removal, the removal is not sent
//! again, and fails with [`Failure::OutcomeUnknown`].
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
//! assert_eq!(queries.poll_step(), Some(id));
//! assert!(matches!(queries.step(id), Some(QueryStep::Read { keys }) if keys[0] == b"lock:a"));
//! let token = Token::new("web-1:4711", 0, &[7; 16], 1);
//! queries.handle_token(id, Some(token.as_bytes()));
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

use crate::error::{ConfigError, ConnectionFault, Failure};
use crate::leases::ErrorReport;
use crate::names::{Names, Token, escape_text};
use crate::time::{Deadline, DeadlineReason, Tick};
pub use answer::{Answer, LockInfo, LockList, StoreFacts, Warning};
use progress::Progress;

/// The maximum number of times that a list query starts again because the connection has died.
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
        /// The bytes with which the names start. Empty for all names.
        start: &'a [u8],
        /// The maximum number of names to return.
        limit: usize,
    },
    /// Releases a lock by force, no matter which client holds the lock.
    Remove {
        /// The name of the lock, 1 to 1,024 bytes.
        name: &'a [u8],
    },
    /// Releases a lock only if its key has this token.
    Release {
        /// The name of the lock, 1 to 1,024 bytes.
        name: &'a [u8],
        /// The token of the holder, which is compared byte for byte. Anyone who knows this token can release the lock.
        token: &'a [u8],
    },
    /// Returns what the store reports about itself.
    StoreInfo,
}

/// Identifies a query. An identifier is never used for another query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueryId(u64);

/// The result of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryResult {
    /// The query.
    pub id: QueryId,
    /// The answer, or the reason why there is none.
    pub result: Result<Answer, ErrorReport>,
}

/// The next step of a query, for the store to execute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryStep<'a> {
    /// Read the token, the last fence and the TTL of each of these keys. For each key, call [`handle_token`](Queries::handle_token),
    /// [`handle_last_fence`](Queries::handle_last_fence) and [`handle_ttl`](Queries::handle_ttl), in this order.
    Read {
        /// The keys. There are at most 60.
        keys: &'a [Vec<u8>],
    },
    /// Read one page of the keys that begin with `start`. Then call [`handle_page`](Queries::handle_page).
    Scan {
        /// The cursor from which to continue. 0 for the first page.
        cursor: u64,
        /// The bytes with which the keys start.
        start: &'a [u8],
        /// A glob pattern for the same keys.
        pattern: &'a [u8],
        /// The approximate number of keys to scan.
        count: u64,
    },
    /// Remove the token of this key. Then call [`handle_removed`](Queries::handle_removed).
    Remove {
        /// The key.
        key: &'a [u8],
        /// The label of the client that removes the token. The former holder learns from this label who removed its token.
        remover_label: &'a str,
        /// If set, remove only this token. If the key has another token, reply as if the key were free.
        only_token: Option<&'a [u8]>,
    },
    /// Add what the store reports about itself to [`store_facts`](Queries::store_facts). Then call
    /// [`handle_store_facts`](Queries::handle_store_facts).
    StoreInfo,
}

/// The remaining time to live of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// The key does not exist.
    Gone,
    /// The key never expires.
    NeverExpires,
    /// The key exists until the session of its holder ends. This time cannot be predicted.
    UntilSessionEnds,
    /// The key expires after this time.
    Remaining(Duration),
}

#[derive(Clone, Debug)]
struct ActiveQuery {
    progress: Progress,
    /// The known facts about the key that is being read.
    key_info: Option<LockInfo>,
    /// The time at which the query fails.
    deadline: Tick,
    /// Whether [`Queries::poll_step`] has returned the current step, and no reply to the step has arrived yet.
    is_sent: bool,
    /// Whether the result is no longer needed.
    is_dropped: bool,
}

/// The table of queries. The [module](self) describes how to use it.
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
    /// Creates an empty table. A query fails if it has no result after `timeout`. Each page of a list query restarts the timeout, but only
    /// until the query first loses its connection.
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

    /// Whether no query is waiting for a result.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether [`poll_step`](Queries::poll_step) may have a query. If the result is `false`, there is certainly none.
    pub(crate) fn has_ready_queries(&self) -> bool {
        !self.ready_queries.is_empty()
    }

    /// Returns when to call [`handle_timeout`](Queries::handle_timeout).
    pub fn timer(&self) -> Deadline {
        match self.deadlines.first() {
            Some((deadline, _)) => Deadline::At(*deadline, DeadlineReason::WaitEnds),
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
            key_info: None,
            deadline,
            is_sent: false,
            is_dropped: false,
        };
        self.pending.insert(id, pending);
        self.deadlines.insert((deadline, id));
        self.ready_queries.push_back(id);
        Ok(id)
    }

    /// Drops a query whose result is no longer needed. `unsent` is `true` if none of the bytes of its current step was sent.
    ///
    /// A removal that the store may still execute stays in the table until its reply arrives. The client needs the reply to notify the
    /// lock's holder and waiters in this process.
    pub fn cancel_query(&mut self, id: QueryId, unsent: bool) {
        let is_unanswered_removal = self.is_unanswered_removal(id, unsent);
        match self.pending.get_mut(&id) {
            Some(pending) if is_unanswered_removal => pending.is_dropped = true,
            _ => drop(self.remove_pending(id)),
        }
        self.results.retain(|result| result.id != id);
    }

    // ---- outputs ----

    /// Returns the next query that has a [`step`](Queries::step) to execute. Call this only when the store can accept a step.
    pub fn poll_step(&mut self) -> Option<QueryId> {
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

    /// Handles the next key's token during a [`QueryStep::Read`]. The first 256 bytes of the token are enough. Pass `None` if the key's
    /// value is not a string.
    pub fn handle_token(&mut self, id: QueryId, token: Option<&[u8]>) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.key_info = Some(LockInfo::of(token));
        }
    }

    /// Handles the tokens of all holders of the next key. Pass no tokens if the key is free. You can call this instead of
    /// [`handle_token`](Queries::handle_token). For a shared lock, you can also call it after `handle_token`. The result lists the holders
    /// in the order of their requests.
    pub fn handle_tokens<'a>(&mut self, id: QueryId, tokens: impl Iterator<Item = &'a [u8]>) {
        let mut tokens: Vec<&[u8]> = tokens.collect();
        tokens.sort_by_key(|token| Token::parse(token).and_then(|token| token.requested_at_ms));
        let mut tokens = tokens.into_iter();
        self.handle_token(id, Some(tokens.next().unwrap_or_default()));
        let pending = self.pending.get_mut(&id);
        if let Some(key_info) = pending.and_then(|pending| pending.key_info.as_mut()) {
            let other_labels = tokens.filter_map(Token::label_of).map(Into::into);
            key_info.other_holders = other_labels.collect();
        }
    }

    /// Call this after [`handle_token`](Queries::handle_token), for the same key. `counter` is the last fence of the lock, as decimal
    /// digits, or `None` if there is no fence.
    pub fn handle_last_fence(&mut self, id: QueryId, counter: Option<&[u8]>) {
        let pending = self.pending.get_mut(&id);
        if let Some(key_info) = pending.and_then(|pending| pending.key_info.as_mut()) {
            key_info.set_fence(counter);
        }
    }

    /// Handles the TTL of the current key. This must be the last call for each key.
    pub fn handle_ttl(&mut self, now: Tick, id: QueryId, ttl: Ttl) {
        let Some(pending) = self.pending.get_mut(&id) else {
            return;
        };
        let key_info = pending
            .key_info
            .take()
            .and_then(|key_info| key_info.with_ttl(ttl));
        match &mut pending.progress {
            Progress::Inspect { .. } => self.finish(id, Ok(Answer::Inspected(key_info))),
            Progress::List(list) => {
                if list.handle_key_info(&self.names, key_info) {
                    self.continue_list(now, id);
                }
            }
            Progress::Remove { .. } | Progress::StoreInfo(_) => {}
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
            self.continue_list(now, id);
        }
    }

    /// Handles the reply to a removal. `removed` is `None` if there was nothing to remove.
    pub fn handle_removed(&mut self, id: QueryId, removed: Option<LockInfo>) {
        self.finish(id, Ok(Answer::Removed(removed)));
    }

    /// Returns the facts that the store has reported about itself so far. The caller adds further facts to the returned value.
    pub fn store_facts(&mut self, id: QueryId) -> Option<&mut StoreFacts> {
        match &mut self.pending.get_mut(&id)?.progress {
            Progress::StoreInfo(store_facts) => Some(store_facts),
            _ => None,
        }
    }

    /// Ends a [`Query::StoreInfo`]. Call this after all facts were added to [`store_facts`](Queries::store_facts).
    pub fn handle_store_facts(&mut self, id: QueryId) {
        if let Some(store_facts) = self.store_facts(id).map(core::mem::take) {
            self.finish(id, Ok(Answer::StoreInfo(store_facts)));
        }
    }

    /// Ends a query with an error, because the store has refused the query and executed nothing.
    pub fn handle_failed(&mut self, id: QueryId, failure: Failure, text: &[u8]) {
        self.finish(id, Err(error_report(failure, text)));
    }

    /// Handles a step that has no reply, because the connection has ended. `maybe_executed` is `false` only if no byte of the step was
    /// sent.
    pub fn handle_no_reply(&mut self, id: QueryId, maybe_executed: bool, fault: ConnectionFault) {
        let Some(pending) = self.pending.get_mut(&id) else {
            return;
        };
        let failure = match &mut pending.progress {
            Progress::Remove { .. } if maybe_executed => Failure::OutcomeUnknown,
            Progress::List(list) if list.restarts == MAX_RESTARTS => Failure::Connection(fault),
            progress => {
                progress.restart();
                return self.schedule(id);
            }
        };
        self.handle_failed(id, failure, &[]);
    }

    /// Handles a new connection to the store.
    pub fn handle_connection_up(&mut self) {
        self.connection_error = None;
    }

    /// Handles a connection that failed or was lost. If the failure is not temporary, every query fails.
    pub fn handle_connection_failed(&mut self, failure: Failure, text: &[u8]) {
        let error = error_report(failure, text);
        if !failure.is_temporary() {
            while let Some((id, _)) = self.pending.first_key_value() {
                self.finish(*id, Err(error.clone()));
            }
        }
        self.connection_error = Some(error);
    }

    /// Ends the queries whose timeout has expired. `withdraw` removes the current step of a query from the transmit buffer. It returns
    /// `true` if no byte of the step was sent.
    pub fn handle_timeout(&mut self, now: Tick, mut withdraw: impl FnMut(QueryId) -> bool) {
        while let Some((_, id)) = self
            .deadlines
            .first()
            .copied()
            .filter(|(deadline, _)| *deadline <= now)
        {
            let error = match (
                &self.connection_error,
                self.is_unanswered_removal(id, withdraw(id)),
            ) {
                (_, true) => error_report(Failure::OutcomeUnknown, &[]),
                (Some(connection_error), _) => connection_error.clone(),
                (None, _) => error_report(Failure::NoReply, &[]),
            };
            self.finish(id, Err(error));
        }
    }

    /// Ends all queries, because the client is closed. `withdraw` does the same as in [`handle_timeout`](Queries::handle_timeout).
    pub fn close(&mut self, mut withdraw: impl FnMut(QueryId) -> bool) {
        while let Some((id, _)) = self.pending.first_key_value() {
            let id = *id;
            let failure = match self.is_unanswered_removal(id, withdraw(id)) {
                true => Failure::OutcomeUnknown,
                false => Failure::Closed,
            };
            self.handle_failed(id, failure, &[]);
        }
    }

    // ---- helpers ----

    /// Whether the query is a removal that was sent but has no reply yet. The store may have executed such a removal.
    fn is_unanswered_removal(&self, id: QueryId, unsent: bool) -> bool {
        self.pending.get(&id).is_some_and(|pending| {
            pending.is_sent && !unsent && matches!(pending.progress, Progress::Remove { .. })
        })
    }

    /// Schedules the next step of a list, or reports the result if the list is complete.
    fn continue_list(&mut self, now: Tick, id: QueryId) {
        let Some(pending) = self.pending.get_mut(&id) else {
            return;
        };
        let Progress::List(list) = &mut pending.progress else {
            return;
        };
        if let Some(list_result) = list.take_if_complete() {
            return self.finish(id, Ok(Answer::Listed(list_result)));
        }
        // Each step extends the deadline, unless a lost connection has restarted the query. The exception keeps the query from running
        // forever.
        if list.restarts == 0 {
            self.deadlines.remove(&(pending.deadline, id));
            pending.deadline = pending.deadline.max(now + self.timeout);
            self.deadlines.insert((pending.deadline, id));
        }
        self.schedule(id);
    }

    /// Schedules the current step of a query, for the first time or again.
    pub(crate) fn schedule(&mut self, id: QueryId) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.is_sent = false;
            self.ready_queries.push_back(id);
        }
    }

    fn finish(&mut self, id: QueryId, result: Result<Answer, ErrorReport>) {
        if self
            .remove_pending(id)
            .is_some_and(|pending| !pending.is_dropped)
        {
            self.results.push_back(QueryResult { id, result });
        }
    }

    fn remove_pending(&mut self, id: QueryId) -> Option<ActiveQuery> {
        let pending = self.pending.remove(&id)?;
        self.deadlines.remove(&(pending.deadline, id));
        Some(pending)
    }
}

fn error_report(failure: Failure, text: &[u8]) -> ErrorReport {
    let text = (!text.is_empty()).then(|| escape_text(text).into());
    ErrorReport { failure, text }
}
