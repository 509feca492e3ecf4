//! Ends long leases. Each election restarts all leases, so with one a day, they would never end.
//!
//! The wall clock only says which leases are overdue. From then on, the [stopwatch] times them.
//! No client relies on a key for longer than the length of its lease. So a key can go once it has
//! not been written for that long.

use std::time::Duration;

use futures_util::future::join_all;
use tenure_client::engine::StoreError;
use tenure_swap::{Clock, SystemClock};
use tokio::sync::oneshot;

use crate::batch;
use crate::connection::Connection;
use crate::keys::Keys;
use crate::messages::{
    Compare, EQUAL, KeyValue, LEASE_REVOKE, LEASE_TIME_TO_LIVE, LESS, LeaseRevoke, LeaseTimeToLive,
    LeaseTimeToLiveResponse, RANGE, Range, RangeResponse, Step, TXN, Txn, TxnResponse,
};
use crate::stopwatch::{self, Reading};

const INTERVAL: Duration = Duration::from_mins(10);
/// Each of these leases takes a stream, and renewals need some too.
const LEASES_AT_ONCE: i64 = 16;

pub(crate) struct Sweeper {
    pub(crate) etcd: Connection,
    pub(crate) keys: Keys,
    pub(crate) clock: SystemClock,
}

/// Returns a read that finds a key if a sweep is needed.
pub(crate) fn probe(keys: &Keys, clock: &SystemClock) -> Range {
    Range {
        range_end: keys.overdue(clock.wall_time(), 0),
        limit: 1,
        ..Range::of(keys.stopwatch())
    }
}

impl Sweeper {
    /// Sweeps from time to time, and at once if somebody waits for the `first` sweep. What fails is
    /// left to the next one.
    pub(crate) async fn run(self, first: Option<oneshot::Sender<()>>) {
        if let Some(_until_done) = first {
            let _ = self.sweep().await;
        }
        loop {
            self.clock.sleep(INTERVAL).await;
            let found = self.etcd.call(RANGE, probe(&self.keys, &self.clock)).await;
            if found.is_ok_and(|it: RangeResponse| !it.kvs.is_empty()) {
                let _ = self.sweep().await;
            }
        }
    }

    async fn sweep(&self) -> Result<(), StoreError> {
        let Sweeper { etcd, keys, clock } = self;
        let Some(now) = stopwatch::read(etcd, keys).await? else {
            return Ok(());
        };
        for (start, range_end) in [
            (keys.all_timed(), keys.timed(now.seconds, u64::MAX)),
            (keys.overdue(0, 0), keys.overdue(clock.wall_time(), 0)),
        ] {
            let mut page = Range {
                range_end,
                limit: LEASES_AT_ONCE,
                ..Range::of(start)
            };
            loop {
                let found: RangeResponse = etcd.call(RANGE, page.clone()).await?;
                // The reading says nothing about newer keys.
                let older = (found.kvs.iter()).filter(|key| key.mod_revision <= now.revision);
                let visits = Vec::from_iter(older.map(|key| self.visit(key, now)));
                join_all(visits).await;
                match found.kvs.last() {
                    Some(last) if found.more => page.key = [&last.key[..], &[0]].concat(),
                    _ => break,
                }
            }
        }
        stopwatch::remove_if_unused(etcd, keys, now).await
    }

    /// Ends the lease for which `own` stands, or else times it from `now`.
    async fn visit(&self, own: &KeyValue, now: Reading) -> Result<(), StoreError> {
        let etcd = &self.etcd;
        let id = own.lease;
        let question = LeaseTimeToLive { id, keys: true };
        let mut lease: LeaseTimeToLiveResponse = etcd.call(LEASE_TIME_TO_LIVE, question).await?;
        if !lease.keys.contains(&own.key) {
            return Ok(());
        }
        // After a lost reply, two keys can stand for one lease.
        let of_sweeps = self.keys.stopwatch();
        lease.keys.retain(|key| !key.starts_with(&of_sweeps));
        if let Some(timed_from) = own.number()
            && self.delete_unchanged(lease.keys, timed_from).await?
        {
            return etcd.call(LEASE_REVOKE, LeaseRevoke { id }).await;
        }
        let end = now.seconds.saturating_add_signed(lease.seconds_granted);
        let timed_from = now.revision.to_string().into();
        let start = Txn::when(
            Compare::written(own.key.clone(), EQUAL, own.mod_revision),
            [
                Step::delete(own.key.clone()),
                Step::put(self.keys.timed(end, id), timed_from, Some(id)),
            ],
        );
        let start = now.guard(&self.keys, start);
        etcd.call::<_, TxnResponse>(TXN, start).await.map(drop)
    }

    /// Deletes the keys that were not written after this revision. Returns whether all are gone.
    async fn delete_unchanged(
        &self,
        keys: Vec<Vec<u8>>,
        revision: i64,
    ) -> Result<bool, StoreError> {
        let delete = |key: Vec<u8>| {
            let is_unchanged = Compare::written(key.clone(), LESS, revision.saturating_add(1));
            Txn::when(is_unchanged, [Step::delete(key)])
        };
        let deletions = keys.into_iter().map(delete).collect();
        let mut responses = batch::execute(&self.etcd, &[], deletions)
            .await?
            .into_iter();
        responses.try_fold(true, |all, response| Ok(response?.succeeded && all))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use tenure_client::Config;
    use tenure_client::engine::ChangeNotifier;
    use tenure_client::internal::LoginGate;
    use tenure_support::clients::LONG;
    use tenure_support::servers::etcd::Server;
    use tenure_swap::Server as _;
    use tokio::time;

    use super::*;
    use crate::store::Etcd;

    /// The store runs on the runtime of this test, which can skip the pauses.
    #[tokio::test]
    async fn connected_client_keeps_finding_overdue_leases() {
        let server = Server::start(&[]);
        let config = Config::from_url(&server.url()).unwrap();
        let (url, keys) = (config.database().unwrap(), Keys::new(&config).unwrap());
        let logins = LoginGate::new(&config, url);
        let mut etcd = Etcd::new(url.clone(), logins, keys.clone(), SystemClock::default());
        etcd.open(ChangeNotifier::new(|| ())).await.unwrap();
        let text = |key| String::from_utf8(key).unwrap();
        for _ in 0..2 {
            // No time passes for etcd, so the test ends the lap of the stopwatch.
            server.ctl(&["del", &text(keys.lap())]);
            let granted = server.ctl(&["lease", "grant", "86400"]);
            let lease = granted.split(' ').nth(1).unwrap();
            let overdue = keys.overdue(1, u64::from_str_radix(lease, 16).unwrap());
            server.ctl(&["put", "--lease", lease, &text(overdue), ""]);
            let timed = ["lease", "timetolive", "--keys", lease];
            let start = Instant::now();
            while !server.ctl(&timed).contains(&text(keys.all_timed())) {
                assert!(start.elapsed() < LONG, "no sweep times the lease");
                time::pause();
                time::advance(INTERVAL).await;
                time::resume();
                time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}
