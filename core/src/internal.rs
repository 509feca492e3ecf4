//! Items that only the crates of Tenure need. **Not for users.**
//!
//! This module is outside the compatibility promise: any release can change or remove its items.

use crate::leases::LeaseTable;
pub use crate::leases::ended_wait::EndedWait;
use crate::time::Tick;

/// Gives the requests whose time is up until `until` to get an answer, if their keys are
/// `affected`. Call this before [`LeaseTable::handle_timeout`].
pub fn extend_waits(
    table: &mut LeaseTable,
    now: Tick,
    until: Tick,
    affected: impl Fn(&[u8]) -> bool,
) {
    table.update_leases_of(now, affected, |lease, now| lease.extend_wait(now, until));
}
