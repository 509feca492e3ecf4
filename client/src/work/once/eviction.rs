//! What `once` does about a server that evicts keys.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tenure_core::commands::Risk;
use tenure_core::queries::{Answer, EvictedKeys, Eviction, Query};

use crate::api::queries::QueryFuture;
use crate::observers::standard_error::print_line;
use crate::state::handle::Handle;
use crate::types::error::Error;

/// Asks the server that has the lock `name`. The client knows most answers without a command.
pub(super) async fn ask(handle: &Arc<Handle>, name: &[u8]) -> Result<Eviction, Error> {
    let query = Query::Eviction { name: name.into() };
    Ok(match QueryFuture::answer(handle, query).await? {
        Answer::Eviction(eviction) => eviction,
        _ => {
            debug_assert!(false, "a query gets an answer of its own kind");
            Eviction::default()
        }
    })
}

/// What can happen to the record of a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Exposure {
    #[default]
    None,
    /// The record stays if it has no TTL.
    UnlessWithoutTtl,
    MayBeEvicted,
    MayHaveBeenEvicted,
}

impl Exposure {
    /// Only a job can do without a TTL, because the names of other calls are unbounded.
    pub(super) fn of(eviction: Eviction, is_job: bool) -> Exposure {
        match eviction.keys {
            EvictedKeys::None => Exposure::None,
            EvictedKeys::WithTtl if is_job => Exposure::UnlessWithoutTtl,
            _ if eviction.has_begun => Exposure::MayHaveBeenEvicted,
            _ => Exposure::MayBeEvicted,
        }
    }
}

/// Tells the user, once for each client, that refusals lie ahead. They can begin months later.
pub(super) fn report_risk(handle: &Handle) {
    if handle
        .client
        .has_reported_eviction
        .swap(true, Ordering::Relaxed)
    {
        return;
    }
    let risk = Risk::MayEvictRecords;
    let ops = handle.ops().ok();
    if !ops.is_some_and(|it| it.is_logged()) {
        print_line(&risk.to_string());
    }
    if let Some(ops) = ops {
        ops.report_risk(risk);
    }
}
