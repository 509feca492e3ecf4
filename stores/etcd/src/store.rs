//! The store. The reads or writes of a batch share transactions, so that etcd writes its log once for all of them.

use std::collections::{BTreeSet, HashMap};
use std::iter;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::future::join_all;
use tenure_client::engine::{Bytes, ChangeNotifier, StoreError};
use tenure_client::internal::tls_mode;
use tenure_client::{DatabaseUrl, StoreFault};
use tenure_core::fence::DAY_US;
use tenure_swap::{Change, Holders, Loaded, Server, SwapStore, Swapped, SystemClock, Timer, Write};

use crate::connection::Connection;
use crate::keys::{Keys, range_end};
use crate::messages::{
    RANGE, Range, RangeResponse, STATUS, StatusResponse, Step, TXN, Txn, TxnResponse,
};
use crate::record::{self, Version};
use crate::timers::{Timers, slack};
use crate::watch::{Watch, Watcher};

/// By default, etcd allows 128 steps in a transaction, including those of an inner one.
pub(crate) const MAX_STEPS: usize = 120;
/// By default, etcd allows 1.5 MiB in a request.
const MAX_BYTES: usize = 512 * 1_024;
/// How many keys one request of a list reads.
const PAGE_SIZE: i64 = 2_000;

pub(crate) struct Etcd {
    url: Arc<DatabaseUrl>,
    keys: Keys,
    clock: SystemClock,
    timers: Timers,
    /// The connection, or why there is none.
    connection: Result<(Connection, ChangeNotifier), StoreError>,
    /// The member that the next connection tries first.
    next_member: usize,
    watches: HashMap<Bytes, Watch>,
    changes: (
        mpsc::Sender<Change<Version>>,
        mpsc::Receiver<Change<Version>>,
    ),
}

impl Etcd {
    pub(crate) fn new(url: DatabaseUrl, keys: Keys, clock: SystemClock) -> Etcd {
        Etcd {
            url: Arc::new(url),
            timers: Timers::new(clock.clone(), keys.clone()),
            keys,
            clock,
            connection: Err(not_connected()),
            next_member: 0,
            watches: HashMap::new(),
            changes: mpsc::channel(),
        }
    }

    fn connection(&self) -> Result<Connection, StoreError> {
        Ok(self.connection.clone()?.0)
    }

    /// Returns the transaction for each write.
    async fn transactions(
        &mut self,
        writes: &[Write<'_, Version>],
    ) -> Result<Vec<Txn>, StoreError> {
        let (connection, mut transactions) = (self.connection()?, Vec::new());
        for write in writes {
            let (mut record_timer, mut mark_timer) = (0, 0);
            if let Holders::New { held_for, .. } = write.holders {
                mark_timer = self.timer(held_for).await?.id;
            }
            if write.bytes.is_some() {
                // Nobody waits for this timer, so it may be much too long.
                let slack = slack(write.keep_for).max(write.keep_for / 5);
                record_timer = self
                    .timers
                    .get(&connection, write.keep_for, slack)
                    .await?
                    .id;
            }
            transactions.push(record::swap(&self.keys, write, (record_timer, mark_timer)));
        }
        Ok(transactions)
    }
}

fn not_connected() -> StoreError {
    StoreError::new(
        StoreFault::Io,
        "check that etcd is running; no member has answered",
    )
}

/// For an error before the write itself, or of a read.
fn not_executed(error: StoreError) -> StoreError {
    StoreError {
        maybe_executed: false,
        ..error
    }
}

/// Executes independent transactions in one request. Returns the response to each, with the revision of the whole.
async fn execute_together(
    connection: &Connection,
    transactions: Vec<Txn>,
) -> Vec<Result<TxnResponse, StoreError>> {
    let count = transactions.len();
    let all = Txn::of(transactions.into_iter().map(Step::txn));
    let (header, steps) = match connection.call::<_, TxnResponse>(TXN, all).await {
        Ok(response) => (response.header, response.responses),
        Err(error) => return vec![Err(error); count],
    };
    let mut responses = steps.into_iter().filter_map(|step| step.txn);
    let next = |_| match responses.next() {
        Some(response) => Ok(TxnResponse {
            header: header.clone(),
            ..response
        }),
        None => Err(StoreError {
            maybe_executed: true,
            ..StoreError::new(
                StoreFault::Unusable,
                "check that the server is etcd; its reply is incomplete",
            )
        }),
    };
    (0..count).map(next).collect()
}

impl SwapStore for Etcd {
    type Version = Version;

    async fn read(&mut self, keys: &[&[u8]]) -> Vec<Result<Loaded<Version>, StoreError>> {
        let (connection, names) = (self.connection(), &self.keys);
        let read = |keys| {
            let (keys, connection): (&[&[u8]], _) = (keys, connection.clone());
            async move {
                let reads = Txn::of(keys.iter().flat_map(|key| record::read(names, key)));
                let response: Result<TxnResponse, _> =
                    async { connection?.call(TXN, reads).await }.await;
                let load = |(index, key): (usize, &&[u8])| {
                    let response = response
                        .as_ref()
                        .map_err(|error| not_executed(error.clone()))?;
                    let found = response.responses.get(2 * index..).unwrap_or_default();
                    Ok(record::of_responses(
                        names,
                        key,
                        found,
                        response.header.revision,
                    ))
                };
                Vec::from_iter(keys.iter().enumerate().map(load))
            }
        };
        let reads = Vec::from_iter(keys.chunks(MAX_STEPS / 2).map(read));
        join_all(reads).await.concat()
    }

    async fn swap(
        &mut self,
        writes: &[Write<'_, Version>],
    ) -> Vec<Result<Swapped<Version>, StoreError>> {
        let (transactions, connection) = match (self.transactions(writes).await, self.connection())
        {
            (Ok(transactions), Ok(connection)) => (transactions, connection),
            (Err(error), _) | (_, Err(error)) => {
                return writes
                    .iter()
                    .map(|_| Err(not_executed(error.clone())))
                    .collect();
            }
        };
        let (mut requests, mut size) = (Vec::<Vec<Txn>>::new(), 0);
        for transaction in transactions {
            let own_size = prost::Message::encoded_len(&transaction);
            size += own_size;
            match requests.last_mut() {
                Some(last) if last.len() < MAX_STEPS && size <= MAX_BYTES => last.push(transaction),
                _ => {
                    requests.push(vec![transaction]);
                    size = own_size;
                }
            }
        }
        let requests = Vec::from_iter(
            requests
                .into_iter()
                .map(|it| execute_together(&connection, it)),
        );
        let responses = join_all(requests).await.concat();
        // The cause may be a timer that somebody has revoked.
        if responses.iter().any(Result::is_err) {
            self.timers.clear();
        }
        let swapped =
            |(write, response): (&Write<'_, Version>, Result<TxnResponse, StoreError>)| {
                let response = response?;
                let revision = response.header.revision;
                Ok(match response.succeeded {
                    true => Swapped::Done {
                        version: Version::after(write, revision),
                        revision: revision.cast_unsigned(),
                    },
                    false => Swapped::Conflict(record::of_responses(
                        &self.keys,
                        write.key,
                        &response.responses,
                        revision,
                    )),
                })
            };
        iter::zip(writes, responses).map(swapped).collect()
    }

    async fn timer(&mut self, at_least: Duration) -> Result<Timer, StoreError> {
        let connection = self.connection()?;
        let timer = self
            .timers
            .get(&connection, at_least, slack(at_least))
            .await;
        timer.map_err(not_executed)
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
        if let Ok((connection, notifier)) = self.connection.clone() {
            let watcher = Watcher {
                key: key.into(),
                keys: self.keys.clone(),
                connection,
                clock: self.clock.clone(),
                changes: self.changes.0.clone(),
                notifier,
            };
            self.watches
                .insert(key.into(), watcher.start(after.seen_at));
        }
    }

    fn unwatch(&mut self, key: &[u8]) {
        self.watches.remove(key);
    }

    fn take_changes(&mut self) -> Vec<Change<Version>> {
        self.changes.1.try_iter().collect()
    }
}

impl Server for Etcd {
    const MAX_BATCH_SIZE: usize = 256;

    async fn open(&mut self, notifier: ChangeNotifier) -> Result<(), StoreError> {
        self.watches.clear();
        self.connection = Err(not_connected());
        let first = self.next_member;
        // A short timeout can end this call before a second member is tried.
        self.next_member += 1;
        let opened = Connection::open(&self.url, first, &self.keys.timer(0)).await;
        self.connection = opened.map(|it| (it, notifier)).map_err(not_executed);
        self.next_member = self.connection()?.member + 1;
        Ok(())
    }

    async fn list(&mut self, start: &[u8]) -> Result<Vec<Bytes>, StoreError> {
        let (connection, start) = (self.connection()?, self.keys.start(start));
        let mut page = Range {
            range_end: range_end(&start),
            limit: PAGE_SIZE,
            keys_only: true,
            // etcd refuses an empty key.
            ..Range::of(start.max(vec![0]))
        };
        let mut locks = BTreeSet::new();
        loop {
            let found: RangeResponse = connection.call(RANGE, page.clone()).await?;
            locks.extend(found.kvs.iter().filter_map(|kv| self.keys.lock_of(&kv.key)));
            match found.kvs.last() {
                Some(last) if found.more => page.key = [&last.key[..], &[0]].concat(),
                _ => return Ok(locks.into_iter().map(Bytes::from).collect()),
            }
        }
    }

    async fn facts(&mut self) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let (connection, key) = (self.connection()?, self.keys.timer(0));
        let encryption = match tls_mode(&self.url).uses_tls() {
            false => "none",
            true => "tls",
        };
        let mut facts = vec![("encryption", encryption.to_owned())];
        let oldest = Range {
            revision: 1,
            ..Range::of(key)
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
