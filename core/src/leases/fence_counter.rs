//! Decides when a holder extends the counter of its fence.
//!
//! A fenced write compares its fence with the counter, which expires a day after the grant.

use super::{LeaseTable, Op};
use crate::fence::DAY_US;
use crate::lease::OpKind;
use crate::time::{Tick, micros};

/// Nobody reads the reply to an extension, so several in a row must be able to fail.
const INTERVAL_US: u64 = DAY_US / 8;

impl LeaseTable {
    /// Returns whether `op` is the first renewal of a lock in a new interval.
    pub(crate) fn extends_fence_counter(&self, op: &Op) -> bool {
        if !matches!(op.kind, OpKind::Renew { .. } | OpKind::RotateToken { .. }) {
            return false;
        }
        let Some(slot) = self.slot(op.id) else {
            return false;
        };
        let interval = |at: Tick| micros(at.saturating_since(slot.requested_at)) / INTERVAL_US;
        // Both times are ends of a validity: of the last renewal, and of this one.
        let next_end = self.now + slot.lease.timing().validity();
        (slot.lease.valid_until()).is_some_and(|end| interval(end) != interval(next_end))
    }
}
