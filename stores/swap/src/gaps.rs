//! When a client leaves a record alone, so that a holder can renew.
//!
//! A renewal needs a round trip or two in which nobody else writes. So while a holder is late, all
//! others stop writing at the same times. These gaps are few, because the holder may be dead or may
//! never renew. They follow from the wall time, since a new process has no other common clock. A
//! wrong clock only misplaces a gap.

use std::time::Duration;

use tenure_client::engine::Action;

use crate::draft::Operation;
use crate::format::Entry;
use crate::known::Known;
use crate::time::{WallTime, micros};

const LONGEST_GAP: Duration = Duration::from_millis(1_500);
/// A renewal is late by this many lengths of a gap when the first gap begins. One would be too few:
/// a holder that has waited for another one would be late itself.
const FIRST_GAP: u64 = 2;

/// How often a client looks whether the holder has renewed.
pub(crate) const LOOK_INTERVAL: Duration = Duration::from_millis(150);

/// Returns whether this client should not write now. With a lease of 30 s, the gaps begin 9, 12
/// and 18 s after the last renewal.
pub(crate) fn is_gap<V>(known: &Known<V>, now: WallTime) -> bool {
    let holders = known.stored.holders.iter();
    let mut late = holders.filter_map(|holder| Some((holder, lateness(holder, now)?)));
    let is_own = |(holder, _): (&Entry, u64)| known.own_holders.contains(&holder.value);
    !late.clone().any(is_own) && late.any(|(_, gaps)| gaps.is_power_of_two())
}

/// If a holder with the default timing is late and has not given up, returns by how many gaps.
fn lateness(holder: &Entry, now: WallTime) -> Option<u64> {
    let age = now.saturating_since(WallTime::from_micros(holder.started_at_us?));
    let lease = holder.duration();
    let gap = LONGEST_GAP.min(lease / 20);
    let gaps = micros(age.checked_sub(lease / 5)?).checked_div(micros(gap))?;
    (gaps >= FIRST_GAP && age < lease / 3 * 2).then_some(gaps)
}

/// Returns how long an operation can wait without a risk to its own lease or place.
pub(crate) fn patience(operation: &Operation<'_>) -> Duration {
    let Operation::Execute(command) = operation else {
        return LONGEST_GAP;
    };
    let waiter = match command.action {
        Action::Acquire { queue, .. } => queue.and_then(|queue| queue.waiter),
        Action::Release { .. } => return LONGEST_GAP,
        _ => None,
    };
    let for_place = waiter.map_or(Duration::MAX, |waiter| waiter.lease / 3);
    LONGEST_GAP.min(command.ttl / 10).min(for_place)
}
