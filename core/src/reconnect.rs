//! How long a client waits before it connects again.

use core::time::Duration;

use crate::leases::LeaseTable;

/// Returns the longest pause after so many failures in a row. Each client waits for a random part
/// of it, so that a fleet does not log in to a restarted server in step.
///
/// It doubles from `first` to `max`. While the client holds locks, it is at most a quarter of their
/// shortest reply timeout, which leaves time to renew them. `failures` is 0 for the first pause.
pub fn longest_reconnect_delay(
    first: Duration,
    failures: u32,
    max: Duration,
    leases: &LeaseTable,
) -> Duration {
    let doubled = first * (1 << failures.min(10));
    doubled.min(max).min(leases.shortest_reply_timeout() / 4)
}
