//! Deletes the Leases that crashed clients have left behind, and those whose fence or result is no
//! longer needed.

use std::pin::pin;
use std::time::Duration;

use futures_util::TryStreamExt;
use tenure_client::engine::StoreError;

use crate::api::Api;
use crate::lease::{KEEP_UNTIL, MANAGED_BY};
use crate::time::SECOND_US;

/// A client sweeps with its first write, and then at most this often.
pub(crate) const INTERVAL: Duration = Duration::from_mins(10);

/// Deletes one Lease after another, so that the commands of the client hardly notice.
pub(crate) async fn sweep(api: Api) -> Result<(), StoreError> {
    let ended_before = api.date()?.time / SECOND_US;
    let selector = format!("{MANAGED_BY}=tenure,{KEEP_UNTIL}<{ended_before}");
    let mut pages = pin!(api.pages(&selector));
    while let Some(leases) = pages.try_next().await? {
        for lease in leases.iter().filter(|lease| lease.is_disposable()) {
            api.delete(lease).await?;
        }
    }
    Ok(())
}
