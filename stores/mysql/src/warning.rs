//! Warns if transaction locks are used in a [cluster](crate::cluster). They have no client and no
//! observer, so the warning goes to standard error.

use std::io::{Write as _, stderr};
use std::sync::{Mutex, Once, PoisonError};
use std::time::{Duration, Instant};

use tenure_client::Risk;

use crate::cluster::Cluster;

/// A check costs a round trip. It is repeated because a process can use several servers.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);

static WARNING: Once = Once::new();

/// Returns whether the caller should check its server now.
pub(crate) fn claim_due_check() -> bool {
    static CHECKED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    let mut checked_at = CHECKED_AT.lock().unwrap_or_else(PoisonError::into_inner);
    let is_due =
        !WARNING.is_completed() && checked_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL);
    if is_due {
        *checked_at = Some(Instant::now());
    }
    is_due
}

/// Prints the warning if the check has found a cluster, once for each process.
pub(crate) fn report(cluster: Option<Cluster>) {
    let group_risk = match cluster {
        None => return,
        Some(Cluster::Galera) => "",
        Some(Cluster::Group) => {
            "while several nodes write, use transaction locks and transaction::once only before \
             the first write of a transaction, or the nodes can commit different data. Also, "
        }
    };
    // A closed standard error must not fail the caller's transaction.
    let risk = Risk::LocalToNode;
    WARNING.call_once(|| _ = writeln!(stderr(), "tenure: warning: {group_risk}{risk}"));
}
