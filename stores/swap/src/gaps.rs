//! When a client leaves a record alone, so that a holder can renew.
//!
//! A renewal needs a round trip or two in which nobody else writes. So while a holder is late, all
//! others stop writing at the same times. These gaps are few, because the holder may be dead or may
//! never renew. They follow from the wall time, since a new process has no other common clock. A
//! wrong clock only misplaces a gap.
//!
//! With a lease of 30 s, the gaps begin 9 and 15 s after the last renewal, and last 4.5 s or until
//! the holder has renewed. A holder whose delay has just jumped cannot ask for more time, so all
//! holders get that much.

use std::time::Duration;

use tenure_client::engine::Action;

use crate::draft::Operation;
use crate::format::{Entry, find};
use crate::known::Known;
use crate::time::{Moment, WallTime};

/// The unit of lateness, unless the lease is short.
const STEP: Duration = Duration::from_millis(1_500);
const STEPS_PER_GAP: u32 = 3;
/// A renewal is late by this many steps when the gaps begin.
const GAPS: [u32; 2] = [2, 6];

/// How often a client looks whether the holder has renewed.
pub(crate) const LOOK_INTERVAL: Duration = Duration::from_millis(150);

/// If this client should leave the record alone now, returns the longest that the gap can be.
pub(crate) fn current<V>(known: &Known<V>, now: WallTime) -> Option<Duration> {
    let own = (known.own_holders.iter()).filter_map(|token| find(&known.stored.holders, token));
    let own = own.filter_map(|it| lateness(it, now)).fold(0.0, f64::max);
    let has_gap = |steps: u32| {
        // A long lease has time for further gaps of one step.
        GAPS.iter()
            .any(|start| (*start..start + STEPS_PER_GAP).contains(&steps))
            || steps > GAPS[1] && steps.is_power_of_two()
    };
    // A holder waits for one gap at most, and not for those that have waited together with it.
    late_holders(known, now)
        .filter(|(_, steps)| own < f64::from(STEPS_PER_GAP) && *steps > own + 1.0)
        .filter(|(_, steps)| has_gap(*steps as u32))
        .map(|(holder, _)| step(holder) * STEPS_PER_GAP)
        .max()
}

/// If gaps are near, returns the time until they are over. A waiter keeps its place for that much
/// longer, so that it need not write during them.
pub(crate) fn time_to_outlast<V>(known: &Known<V>, now: WallTime) -> Duration {
    let end = f64::from(GAPS[1] + STEPS_PER_GAP);
    let near = late_holders(known, now).filter(|(_, steps)| (0.5..end).contains(steps));
    let times = near.map(|(holder, steps)| step(holder).mul_f64(end - steps));
    times.max().unwrap_or_default()
}

/// Returns the holders that are late and have not given up, each with its lateness.
fn late_holders<V>(known: &Known<V>, now: WallTime) -> impl Iterator<Item = (&Entry, f64)> {
    let holders = known.stored.holders.iter();
    holders
        .filter(move |it| age(it, now).is_some_and(|age| age < it.duration() / 3 * 2))
        .filter_map(move |it| Some((it, lateness(it, now)?)))
}

/// Returns by how many steps the renewal of a holder with the default timing is late.
fn lateness(holder: &Entry, now: WallTime) -> Option<f64> {
    let delay = age(holder, now)?.checked_sub(holder.duration() / 5)?;
    Some(delay.div_duration_f64(step(holder)))
}

fn age(holder: &Entry, now: WallTime) -> Option<Duration> {
    Some(now.saturating_since(WallTime::from_micros(holder.started_at_us?)))
}

fn step(holder: &Entry) -> Duration {
    STEP.min(holder.duration() / 20)
}

/// Returns for how long in all a batch waits before it writes. The timeout is short if the client
/// holds a short lease, whose renewal must not wait behind a whole gap.
pub(crate) fn wait_limit(timeout: Duration) -> Duration {
    match STEP * STEPS_PER_GAP {
        gap if gap < timeout => gap,
        _ => timeout / 3,
    }
}

/// Returns whether more waiting could cost this client its lease or its place in this record.
pub(crate) fn is_urgent<V>(known: &Known<V>, now: Moment) -> bool {
    let ends_within =
        |entry, span| known.is_running(entry, now) && !known.is_running(entry, now + span);
    let mut holders = (known.own_holders.iter()).filter_map(|it| find(&known.stored.holders, it));
    let mut waiters = (known.own_waiters.iter()).filter_map(|it| find(&known.stored.queue, it));
    holders.any(|it| ends_within(it, (it.duration() / 2).min(10 * STEP)))
        || waiters.any(|it| ends_within(it, it.turn_length() / 3))
}

/// Returns whether a turn of this client could end soon, if it has not looked for this long.
pub(crate) fn may_miss_turn<V>(known: &Known<V>, now: Moment, time: Duration) -> bool {
    let mut waiters = (known.own_waiters.iter()).filter_map(|it| find(&known.stored.queue, it));
    waiters.any(|it| known.is_running(it, now) && time > it.turn_length() / 2)
}

/// Returns whether the operation claims a turn or releases a lease that may not outlast the gap.
/// It writes at once, because a later write would cut the gap in two.
pub(crate) fn cannot_wait<V>(known: &Known<V>, operation: &Operation<'_>, gap: Duration) -> bool {
    let Operation::Execute(command) = operation else {
        return false;
    };
    let turn = command.tokens.waiter_token();
    find(&known.stored.holders, turn.as_bytes()).is_some()
        || matches!(command.action, Action::Release { .. }) && command.ttl / 3 < gap
}

/// Returns how long an operation can pause without a risk to its own lease or place.
pub(crate) fn patience(operation: &Operation<'_>) -> Duration {
    let Operation::Execute(command) = operation else {
        return STEP;
    };
    let waiter = match command.action {
        Action::Acquire { queue, .. } => queue.and_then(|queue| queue.waiter),
        Action::Release { .. } => return STEP,
        _ => None,
    };
    let for_place = waiter.map_or(Duration::MAX, |waiter| waiter.lease / 3);
    STEP.min(command.ttl / 10).min(for_place)
}
