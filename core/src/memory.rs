//! An in-memory store, for locks within a single process. It is also the shortest complete
//! implementation of a store.
//!
//! The documentation of [`store`](crate::store) has an example.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::queries::{Eviction, Queries, QueryId, QueryReply, QueryStep, ResultArgs, StoreFacts};
use crate::record::Record;
use crate::store::{Bytes, Command, Reply};
use crate::time::{Tick, micros};

/// The minimum number of records at which the store deletes unneeded ones. The store deletes them
/// again whenever the number of records has doubled and this minimum is reached.
const MIN_RECORDS_FOR_SWEEP: usize = 1024;

/// The locks of one process. The store reads no clock: the caller passes the current time.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    records: BTreeMap<Bytes, Record>,
    /// The stored results, each with the time at which it expires.
    results: BTreeMap<Bytes, (Bytes, u64)>,
    /// The Unix time of [`Tick::ZERO`], in microseconds.
    epoch_us: Option<u64>,
    next_sweep_threshold: usize,
}

impl MemoryStore {
    /// Sets the current Unix time in microseconds. The store derives fencing tokens from this time.
    /// Only the first call has an effect, so that fencing tokens keep increasing even if the system
    /// clock is set back.
    pub fn set_unix_time(&mut self, now: Tick, unix_us: u64) {
        self.epoch_us
            .get_or_insert(unix_us.saturating_sub(now.as_micros()));
    }

    /// Executes a command.
    pub fn execute(&mut self, now: Tick, command: &Command<'_>) -> Reply {
        let now = self.unix_us(now);
        if let Some(record) = self.records.get_mut(command.key) {
            return record.execute(now, command);
        }
        let mut record = Record::default();
        let reply = record.execute(now, command);
        if !record.can_be_deleted(now) {
            self.remove_unneeded_records(now);
            self.records.insert(command.key.into(), record);
        }
        reply
    }

    /// Executes the next step of a query, and passes the result to `queries`. If the step releases
    /// a lock, returns the key of the lock. Pass that key to
    /// [`handle_key_changed`](crate::leases::LeaseTable::handle_key_changed).
    pub fn execute_query_step(
        &mut self,
        now: Tick,
        queries: &mut Queries,
        id: QueryId,
    ) -> Option<Bytes> {
        let unix_us = self.unix_us(now);

        let mut released_key = None;
        let reply = match queries.step(id)? {
            QueryStep::Read { keys } => self.read(unix_us, keys),
            // Only the driver for Redis starts this step.
            QueryStep::Data(_) => return None,
            QueryStep::Scan { start, .. } => self.scan(unix_us, start),
            // This store has no settings to report.
            QueryStep::Eviction { .. } => QueryReply::Eviction(Eviction::default()),
            QueryStep::StoreInfo => QueryReply::StoreInfo(StoreFacts::default()),
            QueryStep::StoredResult(args) => self.execute_result_step(unix_us, args),
            QueryStep::ForceRelease(release) => {
                let by = &release.released_by;
                let expected_token = release.expected_token.as_deref();
                let token = match self.records.get_mut(&release.key) {
                    Some(record) => record.force_release(unix_us, by, expected_token),
                    None => None,
                };
                if token.is_some() {
                    released_key = Some(release.key.clone());
                }
                QueryReply::of_removed_token(token.as_deref())
            }
        };

        queries.handle_reply(now, id, reply);
        released_key
    }

    /// Returns the state of each key, and the queue of the first one.
    fn read(&self, unix_us: u64, keys: &[Bytes]) -> QueryReply {
        let found = keys.iter().map(|key| match self.records.get(key) {
            Some(record) => record.inspect(unix_us),
            None => Default::default(),
        });
        let first = keys.first().and_then(|key| self.records.get(key));
        let queue = first.map(|record| record.inspect_queue(unix_us));
        QueryReply::of_keys(found, false).with_queue(&queue.unwrap_or_default())
    }

    /// Returns the held keys that begin with `start`, all on one page.
    fn scan(&self, unix_us: u64, start: &[u8]) -> QueryReply {
        let mut keys = Vec::new();
        for (key, record) in &self.records {
            if key.starts_with(start) && record.is_held(unix_us) {
                keys.push(key.clone());
            }
        }
        QueryReply::Scan { cursor: 0, keys }
    }

    fn execute_result_step(
        &mut self,
        unix_us: u64,
        ResultArgs { key, change }: &ResultArgs,
    ) -> QueryReply {
        let old = self.results.get(key).filter(|(_, until)| *until > unix_us);
        let Some(change) = change else {
            return QueryReply::StoredResult(old.map(|(value, _)| value.clone()));
        };
        let is_changed = match (&change.token, self.records.get(key)) {
            (None, _) => old.is_some(),
            (Some(token), record) => record.is_some_and(|record| record.is_exclusive_holder(token)),
        };
        match &change.value {
            _ if !is_changed => {}
            Some((value, keep)) => {
                _ = self.results.insert(
                    key.clone(),
                    (value.clone(), unix_us.saturating_add(micros(*keep))),
                )
            }
            None => _ = self.results.remove(key),
        }
        QueryReply::ResultChanged(is_changed)
    }

    /// Removes all keys.
    pub fn clear(&mut self) {
        self.results.clear();
        self.records.clear();
    }

    fn unix_us(&self, now: Tick) -> u64 {
        self.epoch_us.unwrap_or(0) + now.as_micros()
    }

    fn remove_unneeded_records(&mut self, now: u64) {
        if self.records.len() + self.results.len()
            >= self.next_sweep_threshold.max(MIN_RECORDS_FOR_SWEEP)
        {
            self.records.retain(|_, record| !record.can_be_deleted(now));
            self.results.retain(|_, (_, until)| *until > now);
            self.next_sweep_threshold = (self.records.len() + self.results.len()) * 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use core::time::Duration;
    use std::format;

    use super::*;
    use crate::config::{LeaseConfig, Sharing, Wait};
    use crate::error::Failure;
    use crate::leases::{LeaseId, LeaseRequest, LeaseTable, Op, Options};
    use crate::names::Names;

    /// A simulated process that has its own in-memory store.
    struct Process {
        leases: LeaseTable,
        store: MemoryStore,
        request_count: u8,
    }

    impl Process {
        fn new() -> Process {
            Process {
                leases: LeaseTable::new(Names::new("lock:", "me").unwrap(), 1),
                store: MemoryStore::default(),
                request_count: 0,
            }
        }

        fn request_fair_lock(
            &mut self,
            now: Tick,
            name: &str,
            lease: Duration,
            wait: Wait,
        ) -> LeaseId {
            let fair = Options {
                fair_waiter_lease: Some(Duration::from_secs(1)),
                ..Options::default()
            };
            let id = self.request(now, name, lease, wait, fair);
            self.execute(now);
            id
        }

        fn request(
            &mut self,
            now: Tick,
            name: &str,
            lease: Duration,
            wait: Wait,
            options: Options,
        ) -> LeaseId {
            self.request_count = self.request_count.wrapping_add(1);
            let request = LeaseRequest {
                name: name.as_bytes(),
                timing: LeaseConfig::new(lease).build().unwrap(),
                wait,
                secret: [self.request_count; 16],
                options,
                requested_at_ms: 0,
            };
            self.leases.acquire(now, &request).unwrap()
        }

        /// Executes the next operation. Returns the operation and the reply. The caller has to pass
        /// the reply to the lease table.
        fn execute_next(&mut self, now: Tick) -> (Op, Reply) {
            let op = self.leases.poll_op(now).expect("there is one");
            let command = self.leases.command(&op).expect("it is wanted");
            (op, self.store.execute(now, &command))
        }

        fn holder_count(&self, now: Tick) -> usize {
            let records = self.store.records.values();
            records
                .map(|record| record.inspect(now.as_micros()).tokens.len())
                .sum()
        }

        fn execute(&mut self, now: Tick) {
            while let Some(op) = self.leases.poll_op(now) {
                let command = self.leases.command(&op).expect("it is wanted");
                let reply = self.store.execute(now, &command);
                self.leases.handle_reply(now, &op, now, reply);
            }
        }
    }

    #[test]
    fn memory_store_forgets_names_that_are_no_longer_used() {
        let (mut process, mut now) = (Process::new(), Tick::ZERO);
        for index in 0..10 * MIN_RECORDS_FOR_SWEEP {
            let lease = Duration::from_millis(20);
            let id = process.request_fair_lock(now, &format!("name {index}"), lease, Wait::Now);
            assert!(process.leases.is_held_at(id, now));
            process.leases.abandon(now, id);
            now = now + Duration::from_millis(1);
        }
        assert!(process.store.records.len() <= MIN_RECORDS_FOR_SWEEP);
    }

    /// A `try_acquire` arrives after the holder's lease has ended, but before the waiter's next
    /// attempt. The waiter must still get the lock first.
    #[test]
    fn rule_s19_try_acquire_does_not_overtake_waiters() {
        let (mut process, mut now) = (Process::new(), Tick::ZERO);
        let lease = Duration::from_millis(100);
        let holder = process.request_fair_lock(now, "a", lease, Wait::Now);
        process.leases.abandon(now, holder);
        let waiter = process.request_fair_lock(now, "a", lease, Wait::Forever);
        now = now + lease;
        let single_attempt = process.request_fair_lock(now, "a", lease, Wait::Now);
        assert!(!process.leases.is_held_at(single_attempt, now));
        assert!(process.leases.is_held_at(waiter, now));
        let single_attempt = process.request_fair_lock(now, "a", lease, Wait::Now);
        assert!(!process.leases.is_held_at(single_attempt, now));
    }

    #[test]
    fn rule_s6_cancelling_a_waiter_releases_the_lock_that_was_reserved_for_it() {
        let (mut process, now) = (Process::new(), Tick::ZERO);
        let lease = Duration::from_secs(10);
        let holder = process.request_fair_lock(now, "a", lease, Wait::Now);
        let waiter = process.request_fair_lock(now, "a", lease, Wait::Forever);
        process.leases.release(now, holder);
        let (op, reply) = process.execute_next(now);
        process.leases.handle_reply(now, &op, now, reply);
        assert_eq!(process.holder_count(now), 1);
        // The waiter prepares its next attempt to acquire the lock. Cancel the waiter before that
        // attempt is sent.
        process.leases.poll_op(now).expect("it is its turn");
        process.leases.cancel(now, waiter);
        while let Some(op) = process.leases.poll_cancelled_op() {
            process.leases.handle_unsent_op(now, op);
        }
        process.execute(now);
        assert_eq!(process.holder_count(now), 0);
    }

    #[test]
    fn rule_s7_shared_lock_survives_a_lost_reply_to_a_token_rotation() {
        let (mut process, now) = (Process::new(), Tick::ZERO);
        let options = Options {
            sharing: Sharing::limited(2),
            rotate_token: true,
            ..Options::default()
        };
        let lease = Duration::from_secs(10);
        let holder = process.request(now, "a", lease, Wait::Now, options);
        process.execute(now);
        for is_answered in [false, true] {
            process.leases.renew_now(now, holder);
            process
                .leases
                .provide_random_bytes(Some([u8::from(is_answered); 16]));
            let (op, reply) = process.execute_next(now);
            let lost_reply = Reply::Unanswered {
                text: None,
                maybe_executed: true,
                failure: Failure::NoReply,
            };
            let reply = if is_answered { reply } else { lost_reply };
            process.leases.handle_reply(now, &op, now, reply);
        }
        process.leases.provide_random_bytes(Some([2; 16]));
        process.execute(now);
        assert!(process.leases.is_held_at(holder, now));
        assert_eq!(process.holder_count(now), 1);
        process.leases.release(now, holder);
        process.execute(now);
        assert_eq!(process.holder_count(now), 0);
    }

    #[test]
    fn rule_s20_request_is_not_queued_again_while_its_grant_is_in_flight() {
        let (mut process, now) = (Process::new(), Tick::ZERO);
        let lease = Duration::from_secs(10);
        let limited = Options {
            sharing: Sharing::limited(3),
            ..Options::default()
        };
        let fair = Options {
            fair_waiter_lease: Some(Duration::from_secs(1)),
            ..Options::default()
        };
        let mut other = Process::new();
        other.request_count = 100;
        core::mem::swap(&mut other.store, &mut process.store);
        other.request(now, "a", lease, Wait::Now, limited);
        other.execute(now);
        core::mem::swap(&mut other.store, &mut process.store);
        let single_attempt = process.request(now, "a", lease, Wait::Now, fair);
        let refused = process.execute_next(now);
        process.request(now, "a", lease, Wait::Forever, limited);
        let granted = process.execute_next(now);
        process.leases.cancel(now, single_attempt);
        let cleared = process.execute_next(now);
        for (op, reply) in [refused, granted, cleared] {
            process.leases.handle_reply(now, &op, now, reply);
        }
        process.execute(now);
        assert_eq!(process.holder_count(now), 2);
    }
}
