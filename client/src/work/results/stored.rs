//! Reads and changes stored results.

use std::sync::Arc;

use tenure_core::error::{ConnectionFault, Failure, StoreFault};
use tenure_core::queries::{Answer, ResultChange};
use tenure_core::store::Bytes;

use super::record::is_overdue_period;
use crate::api::lock::Held;
use crate::api::queries::QueryFuture;
use crate::state::handle::Handle;
use crate::types::error::{Error, Reason};

pub(crate) async fn read_bytes(handle: &Arc<Handle>, name: &[u8]) -> Result<Option<Bytes>, Error> {
    Ok(match QueryFuture::result(handle, name, None).await? {
        Answer::StoredResult(Some(bytes)) if handle.client.is_redis => {
            (!is_overdue_period(&bytes, handle.ops()?.unix_ms())).then_some(bytes)
        }
        Answer::StoredResult(bytes) => bytes,
        _ => {
            debug_assert!(false, "a read is answered with a result");
            None
        }
    })
}

/// Makes one attempt. The replicas that confirm the lock confirm the record too.
pub(crate) async fn change_record(held: &Held, mut change: ResultChange) -> Result<(), Error> {
    change.replicas = held.handle.ops()?.replicas(&held.lock_state);
    let answer = QueryFuture::result(&held.handle, held.name(), Some(change));
    if answer.await? != Answer::ResultChanged(true) {
        // The renewal finds out who has the lock, and its error says so.
        return Err(held.renew_now().await.err().unwrap_or(Error::NotHeld));
    }
    Ok(())
}

pub(crate) fn check_store(can_store_results: bool) -> Result<(), Error> {
    if !can_store_results {
        return Err(Error::invalid_input(
            "this store cannot keep results, which `once` needs; session locks never can: to use \
             leases, see docs/stores.md#moving-locks",
        ));
    }
    Ok(())
}

/// Without a table for results, work must not run, but there is no run to show or to forget.
pub(crate) fn default_without_table<T: Default>(error: Error) -> Result<T, Error> {
    match &error {
        Error::Misconfigured(Reason::Failure {
            failure: Failure::Connection(ConnectionFault::Store(StoreFault::NoResultsTable)),
            ..
        }) => Ok(T::default()),
        _ => Err(error),
    }
}
