//! Writes one Lease, and reads it if it has changed.
//!
//! Exclusion rests on optimistic concurrency. The API server answers 409 Conflict to a `PUT` with
//! an outdated `resourceVersion`, and to a `POST` with a name that exists.
//! <https://github.com/kubernetes/community/blob/master/contributors/devel/sig-architecture/api-conventions.md#concurrency-control-and-consistency>

use std::pin::pin;
use std::sync::Mutex;

use futures_util::future::{Either, OptionFuture, ready, select};
use tenure_client::StoreFault;
use tenure_client::engine::StoreError;
use tenure_swap::{Swapped, Write};

use crate::api::{Api, locked};
use crate::conflicts::{Conflicts, is_fresh};
use crate::lease::{Lease, Writer};
use crate::names::name_of;

pub(crate) async fn swap_one(
    api: &Api,
    writer: &Writer,
    conflicts: &Mutex<Conflicts>,
    write: &Write<'_, Lease>,
) -> Result<Swapped<Lease>, StoreError> {
    let name = name_of(write.key);
    let sent_at = api.now().tick;

    // The reply to a conflict does not contain the Lease. After a recent slow conflict, a read goes
    // out together with the write, to save a round trip.
    let reads_early = locked(conflicts).needs_early_read(write.key, sent_at);
    let early_read = pin!(OptionFuture::from(reads_early.then(|| api.get(&name))));
    let attempt = pin!(try_write(api, writer, write));
    // A write that succeeds does not wait for the read.
    let (result, early_read) = match select(attempt, early_read).await {
        Either::Left((result, read)) => (result, Either::Left(read)),
        Either::Right((mut lease, attempt)) => {
            let read_at = api.now().tick;
            let result = attempt.await;
            if lease.is_some() && !is_fresh(sent_at, read_at, api.now().tick) {
                lease = None;
            }
            (result, Either::Right(ready(lease)))
        }
    };

    let refusal = match result {
        Ok(Some(version)) => {
            let revision = version.revision();
            return Ok(Swapped::Done { version, revision });
        }
        Ok(None) => None,
        // The server checks the right to create, the quota and its admission rules before it looks
        // for the Lease.
        Err(error)
            if !write.version.exists()
                && matches!(
                    error.fault,
                    StoreFault::Denied | StoreFault::Full | StoreFault::Unsupported
                ) =>
        {
            Some(error)
        }
        Err(error) => return Err(error),
    };

    // The engine needs the current Lease for its next round.
    locked(conflicts).handle_conflict(write.key, sent_at, api.now().tick);
    let lease = match early_read.await {
        // The read can have come before the rival's write.
        Some(Ok(lease)) if lease.object() != write.version.object() => lease,
        _ => api.get(&name).await?,
    };

    // If the Lease exists after all, the refusal to create it was only a conflict.
    match refusal {
        Some(error) if !lease.exists() => Err(error),
        _ => Ok(Swapped::Conflict(lease.loaded())),
    }
}

/// Returns the new state of the Lease, or `None` after a conflict.
async fn try_write(
    api: &Api,
    writer: &Writer,
    write: &Write<'_, Lease>,
) -> Result<Option<Lease>, StoreError> {
    let old = &write.version;
    let names = api.only_names();
    let name = name_of(write.key);
    // The right to create covers all names. But this account could neither renew nor release
    // others.
    if !old.exists() && !names.is_empty() && !names.contains(&name) {
        api.get(&name).await?;
    }
    if write.bytes.is_none() && old.is_disposable() {
        match api.delete(old).await {
            // Without the right to delete, the Lease stays with no holder.
            Err(error) if error.fault == StoreFault::Denied => {}
            result => return Ok(result?.then(Lease::default)),
        }
    }
    api.write(&Lease::after(write, writer), !old.exists()).await
}
