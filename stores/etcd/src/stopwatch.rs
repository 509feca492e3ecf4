//! A count of seconds that all clients share. It survives elections, and never runs too fast.
//!
//! The count is a stored number, plus the time that one lease, the *lap*, has run. An election
//! restarts only the lap. Whoever reads the count stores it, and starts the next lap.

use tenure_client::engine::StoreError;

use crate::connection::Connection;
use crate::keys::{Keys, range_end};
use crate::messages::{
    Compare, EQUAL, KeyValue, LEASE_GRANT, LEASE_REVOKE, LEASE_TIME_TO_LIVE, LeaseGrant,
    LeaseGrantResponse, LeaseRevoke, LeaseTimeToLive, LeaseTimeToLiveResponse, Range, Step, TXN,
    Txn, TxnResponse,
};

/// This ends between two runs of a daily job, even with an election between them.
const LAP_SECONDS: u64 = 12 * 3_600;
/// Each lap loses a second to rounding.
const MIN_LAP_SECONDS: u64 = 60;

#[derive(Clone, Copy)]
pub(crate) struct Reading {
    pub(crate) seconds: u64,
    /// All later seconds are counted after this revision.
    pub(crate) revision: i64,
    lap: u64,
    stored_at: i64,
}

impl Reading {
    /// Adds the condition that this is still the latest reading.
    pub(crate) fn guard(self, keys: &Keys, mut txn: Txn) -> Txn {
        let is_latest = Compare::written(keys.stopwatch(), EQUAL, self.stored_at);
        txn.compare.push(is_latest);
        txn
    }
}

/// Starts or advances the stopwatch. Returns `None` if another client has just done so.
pub(crate) async fn read(etcd: &Connection, keys: &Keys) -> Result<Option<Reading>, StoreError> {
    let reads = [keys.stopwatch(), keys.lap()].map(|key| Step::range(Range::of(key)));
    let found: TxnResponse = etcd.call(TXN, Txn::of(reads)).await?;
    let [count, old_lap] = [0, 1].map(|index| found.responses.get(index)?.found());

    // A lap whose key is gone has run for its whole length.
    let old_lap = old_lap.map(|key| key.lease);
    let lap_seconds = match old_lap {
        Some(id) => {
            let question = LeaseTimeToLive { id, keys: false };
            seconds_run(&etcd.call(LEASE_TIME_TO_LIVE, question).await?)
        }
        None => LAP_SECONDS,
    };
    if lap_seconds < MIN_LAP_SECONDS {
        return Ok(None);
    }

    // Store the new count and the next lap together. The condition keeps two clients from both
    // adding the same lap.
    let seconds = count.and_then(KeyValue::number);
    let seconds = seconds.map_or(0, |it: u64| it.saturating_add(lap_seconds));
    let grant = LeaseGrant {
        seconds: LAP_SECONDS,
    };
    let LeaseGrantResponse { id: lap } = etcd.call(LEASE_GRANT, grant).await?;
    let version = count.map_or(0, |it| it.mod_revision);
    let next = Txn::when(
        Compare::written(keys.stopwatch(), EQUAL, version),
        [
            Step::put(keys.stopwatch(), seconds.to_string().into(), Some(0)),
            Step::put(keys.lap(), Vec::new(), Some(lap)),
        ],
    );
    let TxnResponse {
        succeeded, header, ..
    } = etcd.call(TXN, next).await?;

    let unused_lap = if succeeded { old_lap } else { Some(lap) };
    if let Some(id) = unused_lap {
        // It may just have ended by itself.
        let _: Result<(), _> = etcd.call(LEASE_REVOKE, LeaseRevoke { id }).await;
    }

    Ok(succeeded.then_some(Reading {
        seconds,
        revision: found.header.revision,
        lap,
        stored_at: header.revision,
    }))
}

/// Removes the stopwatch, unless it still times a lease.
pub(crate) async fn remove_if_unused(
    etcd: &Connection,
    keys: &Keys,
    reading: Reading,
) -> Result<(), StoreError> {
    let is_unused = Compare {
        range_end: range_end(&keys.all_timed()),
        ..Compare::written(keys.all_timed(), EQUAL, 0)
    };
    let removal = Txn::when(is_unused, [keys.stopwatch(), keys.lap()].map(Step::delete));
    let removal = reading.guard(keys, removal);
    let response: TxnResponse = etcd.call(TXN, removal).await?;
    if !response.succeeded {
        return Ok(());
    }
    etcd.call(LEASE_REVOKE, LeaseRevoke { id: reading.lap })
        .await
}

/// Returns for how long a lease has certainly run. etcd rounds the time left down.
fn seconds_run(lease: &LeaseTimeToLiveResponse) -> u64 {
    if (0..lease.seconds_granted).contains(&lease.seconds_left) {
        (lease.seconds_granted - lease.seconds_left - 1).cast_unsigned()
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lap_counts_only_time_that_has_certainly_passed() {
        // A lease that is new, old, restarted, unknown, and on a member that no longer leads.
        for (seconds_granted, seconds_left, expected) in [
            (100, 99, 0),
            (100, 30, 69),
            (100, 101, 0),
            (0, -1, 0),
            (100, i64::MAX, 0),
        ] {
            let lease = LeaseTimeToLiveResponse {
                seconds_granted,
                seconds_left,
                keys: Vec::new(),
            };
            assert_eq!(seconds_run(&lease), expected);
        }
    }
}
