//! The store.

use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{iter, mem};

use futures_util::future::join_all;
use tenure_client::engine::{Bytes, ChangeNotifier, StoreError};
use tenure_client::internal::{LoginGate, dial, tls_mode};
use tenure_client::{DatabaseUrl, StoreFault};
use tenure_core::fence::DAY_US;
use tenure_swap::{Change, Loaded, Server, SwapStore, Swapped, SystemClock, Timer, Write};
use tokio::sync::oneshot;

use crate::batch::{self, MAX_STEPS};
use crate::connection::Connection;
use crate::keys::{Keys, range_end};
use crate::leases::{Chosen, Leases, OwnKey};
use crate::messages::{
    RANGE, Range, RangeResponse, STATUS, StatusResponse, Step, TXN, Txn, TxnResponse,
};
use crate::record::{self, STEPS_PER_READ, Version};
use crate::sweep::{self, Sweeper};
use crate::task::Task;
use crate::timers::Timers;
use crate::watch::{Watcher, Watches};

/// How many keys one request of a list reads.
const PAGE_SIZE: i64 = 2_000;

pub(crate) struct Etcd {
    url: DatabaseUrl,
    logins: LoginGate,
    keys: Keys,
    clock: SystemClock,
    timers: Arc<Timers>,
    /// The leases for the next writes. If they were chosen again, they could seem too old by then.
    prepared: Vec<Option<Chosen>>,
    /// The connection, or why there is none.
    session: Result<Session, StoreError>,
    /// The member that the next connection tries first.
    next_member: usize,
    changes: (
        mpsc::Sender<Change<Version>>,
        mpsc::Receiver<Change<Version>>,
    ),
}

/// A connection, and the tasks that end with it.
struct Session {
    connection: Connection,
    watches: Watches,
    _timers_ahead: Task,
    _sweeps: Task,
    first_sweep: Option<oneshot::Receiver<()>>,
}

impl Etcd {
    pub(crate) fn new(url: DatabaseUrl, logins: LoginGate, keys: Keys, clock: SystemClock) -> Etcd {
        Etcd {
            url,
            logins,
            timers: Timers::new(clock.clone(), keys.clone()),
            keys,
            clock,
            session: Err(not_connected()),
            prepared: Vec::new(),
            next_member: 0,
            changes: mpsc::channel(),
        }
    }

    fn connection(&self) -> Result<Connection, StoreError> {
        let session = self.session.as_ref().map_err(StoreError::clone)?;
        Ok(session.connection.clone())
    }

    /// Returns the result of each write, or an error if none of them was sent.
    async fn write(
        &mut self,
        writes: &[Write<'_, Version>],
    ) -> Result<Vec<Result<Swapped<Version>, StoreError>>, StoreError> {
        let connection = self.connection()?;
        let keys = &self.keys;
        let leases = mem::take(&mut self.prepared);
        debug_assert_eq!(leases.len(), writes.len(), "each write was prepared");

        // A timer without its key seems to have ended, so no write may precede that key (rule S27).
        let own_keys = self.timers.leases().missing_keys();
        let puts = Vec::from_iter(own_keys.iter().map(|&(id, key)| {
            let key = match key {
                OwnKey::Timer => keys.timer(id),
                OwnKey::Overdue { at_us } => keys.overdue(at_us, id),
            };
            Step::put(key, Vec::new(), Some(id))
        }));

        // A write has no leases if its record must be read first. It then counts as a conflict.
        let swaps = Vec::from_iter(iter::zip(writes, &leases).map(|(it, leases)| match leases {
            Some(leases) => record::swap(keys, it, *leases),
            None => Txn::of(record::read(keys, it.key)),
        }));
        let responses = batch::execute(&connection, &puts, swaps).await?;
        debug_assert_eq!(responses.len(), writes.len(), "each write has one response");

        // Each request includes the keys or follows them, so one response proves that they exist.
        if responses.iter().any(Result::is_ok) {
            for (id, key) in own_keys {
                self.timers.leases().handle_key_written(id, key);
            }
        }

        let results = iter::zip(writes, leases)
            .zip(responses)
            .map(|((write, leases), response)| Ok(self.handle_response(write, leases, &response?)));
        Ok(results.collect())
    }

    /// Returns the result of one write. Without `leases`, its record was only read.
    fn handle_response(
        &self,
        write: &Write<'_, Version>,
        leases: Option<Chosen>,
        response: &TxnResponse,
    ) -> Swapped<Version> {
        let revision = response.header.revision;
        if response.succeeded
            && let Some(leases) = leases
        {
            self.timers.handle_written(write, leases);
            return Swapped::Done {
                version: Version::after(write, leases.record, revision),
                revision: revision.cast_unsigned(),
            };
        }
        let found = record::of_responses(&self.keys, write.key, &response.responses, revision);
        Swapped::Conflict(found)
    }
}

/// Reads the records of these locks with one request. Returns one result for each.
async fn read_together(
    connection: &Connection,
    keys: &Keys,
    locks: &[&[u8]],
) -> Vec<Result<Loaded<Version>, StoreError>> {
    let reads = Txn::of(locks.iter().flat_map(|lock| record::read(keys, lock)));
    let response: TxnResponse = match connection.call(TXN, reads).await {
        Ok(response) => response,
        Err(error) => return vec![Err(not_executed(error)); locks.len()],
    };
    let revision = response.header.revision;
    let mut results = Vec::with_capacity(locks.len());
    for (index, lock) in locks.iter().enumerate() {
        let found = response.responses.get(STEPS_PER_READ * index..);
        let found = found.unwrap_or_default();
        results.push(Ok(record::of_responses(keys, lock, found, revision)));
    }
    results
}

fn not_connected() -> StoreError {
    StoreError::advised(
        StoreFault::Io,
        "check that etcd is running",
        "no member has answered",
    )
}

/// For an error before the write itself, or of a read.
fn not_executed(error: StoreError) -> StoreError {
    error.with_maybe_executed(false)
}

impl SwapStore for Etcd {
    type Version = Version;

    async fn read(&mut self, keys: &[&[u8]]) -> Vec<Result<Loaded<Version>, StoreError>> {
        let connection = match self.connection() {
            Ok(connection) => connection,
            Err(error) => return vec![Err(not_executed(error)); keys.len()],
        };
        let chunks = keys.chunks(MAX_STEPS / STEPS_PER_READ);
        let reads =
            Vec::from_iter(chunks.map(|locks| read_together(&connection, &self.keys, locks)));
        join_all(reads).await.concat()
    }

    async fn prepare(&mut self, writes: &[Write<'_, Version>]) -> Result<(), StoreError> {
        let connection = self.connection()?;
        let chosen = self.timers.choose(&connection, writes).await;
        self.prepared = chosen.map_err(not_executed)?;
        Ok(())
    }

    async fn swap(
        &mut self,
        writes: &[Write<'_, Version>],
    ) -> Vec<Result<Swapped<Version>, StoreError>> {
        let results = self.write(writes).await.map_err(not_executed);
        let results =
            results.unwrap_or_else(|error| writes.iter().map(|_| Err(error.clone())).collect());
        // The cause of a refusal may be a lease that somebody has revoked.
        let mut errors = results.iter().filter_map(|it| it.as_ref().err());
        if errors.any(|error| !error.fault.is_io()) {
            self.timers.leases().forget_all();
        }
        results
    }

    async fn timer(&mut self, at_least: Duration) -> Result<Timer, StoreError> {
        let connection = self.connection()?;
        let timer = self.timers.get(&connection, at_least, Leases::timer);
        timer.await.map_err(not_executed)
    }

    async fn waiter_timer(&mut self, at_least: Duration) -> Result<Timer, StoreError> {
        let connection = self.connection()?;
        let timer = self.timers.get(&connection, at_least, Leases::waiter_timer);
        timer.await.map_err(not_executed)
    }

    async fn can_reuse(&mut self, timer: &Timer, at_least: Duration) -> bool {
        match self.connection() {
            Ok(connection) => self.timers.can_reuse(&connection, timer, at_least).await,
            Err(_) => false,
        }
    }

    async fn time_left(&mut self, timers: &[Timer]) -> Result<Vec<Duration>, StoreError> {
        let connection = self.connection()?;
        let left = self.timers.time_left(&connection, timers).await;
        left.map_err(not_executed)
    }

    fn wall_time(&self) -> u64 {
        self.clock.wall_time()
    }

    fn wall_time_allowance(&self) -> Duration {
        Duration::from_micros(DAY_US)
    }

    fn watch(&mut self, key: &[u8], after: &Version) {
        if let Ok(session) = &self.session {
            session.watches.add(key, after.seen_at);
        }
    }

    fn unwatch(&mut self, key: &[u8]) {
        if let Ok(session) = &self.session {
            session.watches.remove(key);
        }
    }

    fn take_changes(&mut self) -> Vec<Change<Version>> {
        self.changes.1.try_iter().collect()
    }
}

impl Server for Etcd {
    const MAX_BATCH_SIZE: usize = 256;

    async fn open(&mut self, notifier: ChangeNotifier) -> Result<(), StoreError> {
        self.session = Err(not_connected());
        self.timers.leases().handle_reconnect();

        let first = self.next_member;
        // A short timeout can end this call before a second member is tried.
        self.next_member += 1;
        let probe = sweep::probe(&self.keys, &self.clock);
        let opened = Connection::open(&self.url, &self.logins, &self.clock, first, &probe).await;
        // Until the next attempt, each call returns the cause of a failure.
        let (connection, must_sweep) = opened
            .map_err(not_executed)
            .inspect_err(|error| self.session = Err(error.clone()))?;
        self.next_member = connection.member + 1;

        // The session owns the background tasks, so they end with the connection.
        let watcher = Watcher {
            keys: self.keys.clone(),
            connection: connection.clone(),
            clock: self.clock.clone(),
            changes: self.changes.0.clone(),
            notifier,
        };
        let sweeper = Sweeper {
            etcd: connection.clone(),
            keys: self.keys.clone(),
            clock: self.clock.clone(),
        };
        let (done, first_sweep) = must_sweep.then(oneshot::channel).unzip();
        let timers = Arc::clone(&self.timers);
        self.session = Ok(Session {
            watches: watcher.start(),
            _timers_ahead: Task::spawn(timers.start_ahead(connection.clone())),
            _sweeps: Task::spawn(sweeper.run(done)),
            first_sweep,
            connection,
        });
        Ok(())
    }

    fn explain_timeout(&self) -> Option<StoreError> {
        if self.session.is_ok() {
            return None;
        }
        let hosts = self.url.setting("host")?;
        hosts.split(',').find_map(dial::explain_timeout)
    }

    fn reset(&mut self) {
        if let Ok(session) = &self.session {
            session.connection.resetter.reset();
        }
    }

    async fn wait_for_sweep(&mut self) {
        if let Ok(session) = &mut self.session
            && let Some(done) = session.first_sweep.take()
        {
            let _ = done.await;
        }
    }

    async fn list(
        &mut self,
        start: &[u8],
        position: Option<Bytes>,
    ) -> Result<(Vec<Bytes>, Option<Bytes>), StoreError> {
        let connection = self.connection()?;
        let start = self.keys.start(start);
        let page = Range {
            range_end: range_end(&start),
            limit: PAGE_SIZE,
            keys_only: true,
            // etcd refuses an empty key.
            ..Range::of(position.map_or(start.max(vec![0]), |it| it.to_vec()))
        };
        let found: RangeResponse = connection.call(RANGE, page).await?;
        let locks =
            BTreeSet::from_iter(found.kvs.iter().filter_map(|kv| self.keys.lock_of(&kv.key)));
        let last = found.kvs.last().filter(|_| found.more);
        let next = last.map(|last| [&last.key[..], &[0]].concat().into());
        Ok((locks.into_iter().map(Bytes::from).collect(), next))
    }

    async fn facts(&mut self) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let connection = self.connection()?;
        let uses_tls = tls_mode(&self.url).uses_tls();
        let encryption = if uses_tls { "tls" } else { "none" };
        let mut facts = vec![("encryption", encryption.to_owned())];

        // etcd refuses to read its first revision once its history has been compacted.
        let oldest = Range {
            revision: 1,
            ..Range::of(self.keys.timer(0))
        };
        let oldest = connection
            .call_for_status::<_, RangeResponse>(RANGE, oldest)
            .await?;
        let was_compacted = match oldest {
            Ok(_) => false,
            Err(status) if status.message().contains("compacted") => true,
            Err(status) => return Err(connection.explain(&status)),
        };
        facts.push(("was_compacted", was_compacted.to_string()));

        match connection
            .call_for_status::<_, StatusResponse>(STATUS, ())
            .await?
        {
            Ok(status) => facts.extend([
                ("server_version", status.version),
                ("db_size", status.db_size.to_string()),
                ("db_size_quota", status.db_size_quota.to_string()),
                ("alarms", status.errors.join(", ")),
            ]),
            // Newer versions tell this only to the user root.
            Err(status) if status.message().contains("permission denied") => {}
            Err(status) => return Err(connection.explain(&status)),
        }

        Ok(facts
            .into_iter()
            .map(|(name, value)| (name.into(), value.into()))
            .collect())
    }
}
