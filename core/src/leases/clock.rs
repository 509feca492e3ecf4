//! Notices a clock that has wrapped or gone back.
//!
//! An earlier `now` alone proves nothing: a thread can be paused for any time between reading the
//! clock and its call. But the loop that calls `handle_timeout` reads the clock after its last call
//! has returned. So its `now` cannot be earlier than any time that the table had seen by then.

use super::LeaseTable;
use crate::lease::Lease;
use crate::time::Tick;

/// A time that the clock has reached.
#[derive(Clone)]
pub(super) struct Reached(pub(super) Tick);

// The exhaustive searches tell states apart by this text, and their clocks never go back.
impl core::fmt::Debug for Reached {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("..")
    }
}

impl LeaseTable {
    /// Reports the locks as lost that `now` is [too far behind](is_too_far_behind) for.
    #[cold]
    #[inline(never)]
    pub(super) fn handle_clock_behind(&mut self, now: Tick) {
        let reached = self.now_at_last_timeout.0;
        self.update_all_leases(now, |lease, _| {
            if is_too_far_behind(lease, now, reached) {
                lease.handle_clock_went_back(now);
            }
        });
    }
}

/// Returns whether the step from `reached` back to `now` is more than half of the lease's margin.
/// The other half remains for clock drift.
pub(super) fn is_too_far_behind(lease: &Lease, now: Tick, reached: Tick) -> bool {
    let timing = lease.timing();
    now < reached && now + (timing.lease() - timing.validity()) / 2 < reached
}
