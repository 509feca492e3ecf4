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

/// The length of a gap, unless the lease is short. A long gap is three of them.
const GAP: Duration = Duration::from_millis(1_500);
/// A renewal is late by this many lengths of a gap when the first gap begins. One would be too few:
/// a holder that has waited for another one would be late itself.
const FIRST_GAP: u64 = 2;

/// How often a client looks whether the holder has renewed.
pub(crate) const LOOK_INTERVAL: Duration = Duration::from_millis(150);

/// Returns whether a client whose requests take this long needs long gaps.
pub(crate) fn is_far(request_time: Duration) -> bool {
    4 * request_time > GAP
}

/// Returns for how long in all a batch with this [`patience`] waits before it writes.
///
/// With a lease of 30 s, the gaps begin 9, 12 and 18 s after the last renewal. A holder that is far
/// away gets long ones instead, after 9 and 15 s.
pub(crate) fn wait_limit<V>(known: &Known<V>, now: WallTime, patience: Duration) -> Duration {
    let holders = known.stored.holders.iter();
    let mut late = holders.filter_map(|holder| Some((holder, lateness(holder, now)?)));
    let mut far = late.clone().filter(|(holder, _)| holder.is_far);
    let is_own = |(holder, _): (&Entry, u64)| known.own_holders.contains(&holder.value);
    if patience == GAP
        && !far.clone().any(is_own)
        && far.any(|(_, gaps)| matches!(gaps, 2..=4 | 6..=8))
    {
        3 * patience
    } else if !late.clone().any(is_own) && late.any(|(_, gaps)| gaps.is_power_of_two()) {
        patience
    } else {
        Duration::ZERO
    }
}

/// If a holder with the default timing is late and has not given up, returns by how many gaps.
fn lateness(holder: &Entry, now: WallTime) -> Option<u64> {
    let age = now.saturating_since(WallTime::from_micros(holder.started_at_us?));
    let lease = holder.duration();
    let gap = GAP.min(lease / 20);
    let gaps = micros(age.checked_sub(lease / 5)?).checked_div(micros(gap))?;
    (gaps >= FIRST_GAP && age < lease / 3 * 2).then_some(gaps)
}

/// Returns how long an operation can wait without a risk to its own lease or place.
pub(crate) fn patience(operation: &Operation<'_>) -> Duration {
    let Operation::Execute(command) = operation else {
        return GAP;
    };
    let waiter = match command.action {
        Action::Acquire { queue, .. } => queue.and_then(|queue| queue.waiter),
        Action::Release { .. } => return GAP,
        _ => None,
    };
    let for_place = waiter.map_or(Duration::MAX, |waiter| waiter.lease / 3);
    GAP.min(command.ttl / 10).min(for_place)
}
