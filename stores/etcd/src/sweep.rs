//! Revokes long leases that all records have left. Each election restarts the leases, so with one
//! election a day, they would never end.

use futures_util::future::try_join_all;
use tenure_client::engine::StoreError;

use crate::connection::Connection;
use crate::keys::Keys;
use crate::messages::{
    DESCENDING, LEASE_REVOKE, LEASE_TIME_TO_LIVE, LeaseRevoke, LeaseTimeToLive,
    LeaseTimeToLiveResponse, RANGE, Range, RangeResponse,
};

/// A sweep follows each new long lease, so a few are enough to keep up.
const MAX_LEASES: i64 = 16;

pub(crate) async fn sweep(
    connection: Connection,
    keys: Keys,
    wall_time_us: u64,
) -> Result<(), StoreError> {
    // The oldest leases are those that earlier sweeps had to leave.
    let newest = Range {
        range_end: keys.overdue(wall_time_us, 0),
        limit: MAX_LEASES,
        sort_order: DESCENDING,
        ..Range::of(keys.overdue(0, 0))
    };
    let overdue: RangeResponse = connection.call(RANGE, newest).await?;
    let ids = Vec::from_iter(overdue.kvs.iter().map(|key| key.lease));
    let revocations = ids.into_iter().map(|id| revoke_if_unused(&connection, id));
    try_join_all(revocations).await.map(drop)
}

async fn revoke_if_unused(connection: &Connection, id: u64) -> Result<(), StoreError> {
    let question = LeaseTimeToLive { id, keys: true };
    let lease: LeaseTimeToLiveResponse = connection.call(LEASE_TIME_TO_LIVE, question).await?;
    match lease.keys.len() {
        1 => connection.call(LEASE_REVOKE, LeaseRevoke { id }).await,
        _ => Ok(()),
    }
}
