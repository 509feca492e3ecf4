//! Reads stored results.

use std::sync::Arc;

use tenure_core::queries::Answer;
use tenure_core::store::Bytes;

use crate::api::queries::QueryFuture;
use crate::error::{Error, Reason};
use crate::shared_state::handle::Handle;

/// The start of a store's error if it has no table for results. Work must not run then, but there
/// is no run to show or to forget.
pub const NO_TABLE: &str = "run the SQL from `tenure schema`, which creates tenure_results";

pub(super) async fn read_bytes(handle: &Arc<Handle>, name: &[u8]) -> Result<Option<Bytes>, Error> {
    Ok(match QueryFuture::result(handle, name, None).await? {
        Answer::StoredResult(bytes) => bytes,
        _ => None,
    })
}

pub(super) fn check_store(can_store_results: bool) -> Result<(), Error> {
    match can_store_results {
        true => Ok(()),
        false => Err(Error::invalid_input(
            "this store cannot keep results, which `once` needs; session locks never can, so use leases",
        )),
    }
}

pub(super) fn default_without_table<T: Default>(error: Error) -> Result<T, Error> {
    match &error {
        Error::Misconfigured(Reason::Failure {
            text: Some(text), ..
        }) if text.starts_with(NO_TABLE) => Ok(T::default()),
        _ => Err(error),
    }
}
