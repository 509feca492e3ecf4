//! Gaps: periods in which clients do not write a record, so that a late holder can renew.
//!
//! A renewal needs a round trip or two in which nobody else writes. So while a holder is late, all
//! others stop writing at the same times. There are only a few gaps, because the holder may be
//! dead. Clients compute them from the wall time, the only clock that a new process shares with the
//! others. A wrong clock only shifts a gap.
//!
//! With a lease of 30 s, the gaps begin 9 and 15 s after the last renewal, and last 4.5 s or until
//! the holder has renewed. All holders get gaps this long, because a holder whose latency suddenly
//! rises cannot ask for more time.
//!
//! The engine does not sleep during a gap. It returns a refusal without writing the record, and the
//! client retries any other command later.

use std::time::Duration;

use tenure_client::engine::Action;

use crate::cached_record::CachedRecord;
use crate::format::{Entry, find};
use crate::operation::Operation;
use crate::time::{Moment, WallTime};

/// The unit of lateness, unless the lease is short.
const STEP: Duration = Duration::from_millis(1_500);
const STEPS_PER_GAP: u32 = 3;
/// A renewal is late by this many steps when the gaps begin.
const GAPS: [u32; 2] = [2, 6];

/// How many times per gap a client checks whether the holder has renewed.
pub(crate) const LOOKS_PER_GAP: u32 = 30;

/// Returns the maximum length of the current gap, if this client should not write now.
pub(crate) fn current<V>(cached: &CachedRecord<V>, now: WallTime) -> Option<Duration> {
    steps_ahead(cached, now, 0)
}

/// Returns whether a gap is in progress, or begins within one step. No waiter joins the queue then:
/// if it soon stopped waiting, it could not leave the queue until the gap is over.
pub(crate) fn is_near<V>(cached: &CachedRecord<V>, now: WallTime) -> bool {
    (0..=1).any(|ahead| steps_ahead(cached, now, ahead).is_some())
}

/// Returns whether to postpone a command, and records when the wait began. After waiting for a
/// whole gap, the client may write for one step, because several holders' gaps can follow each
/// other.
pub(crate) fn try_postpone<V>(cached: &mut CachedRecord<V>, now: Moment, gap: Duration) -> bool {
    let cycle = gap + gap / STEPS_PER_GAP;
    cached
        .postponed_since
        .take_if(|since| now >= *since + cycle);
    now < *cached.postponed_since.get_or_insert(now) + gap
}

/// Returns the length of the longest gap that this client must observe `ahead` steps from now.
fn steps_ahead<V>(cached: &CachedRecord<V>, now: WallTime, ahead: u32) -> Option<Duration> {
    let own = own_lateness(cached, now);
    let mut longest = None;
    for (holder, steps) in late_holders(cached, now) {
        // A holder waits for one gap at most. It does not wait for holders that are about as late
        // as itself, such as those that waited through the same gap.
        let gives_way = own < f64::from(STEPS_PER_GAP) && steps > own + 1.0;
        if gives_way && is_in_gap((steps as u32).saturating_add(ahead)) {
            longest = longest.max(Some(step(holder) * STEPS_PER_GAP));
        }
    }
    longest
}

/// Returns the greatest lateness among the holders of this client, or 0 if none is late.
fn own_lateness<V>(cached: &CachedRecord<V>, now: WallTime) -> f64 {
    let mut greatest = 0.0;
    for token in &cached.own_holders {
        if let Some(holder) = find(&cached.stored.holders, token)
            && let Some(steps) = lateness(holder, now)
        {
            greatest = f64::max(greatest, steps);
        }
    }
    greatest
}

/// Returns whether a holder that is late by this many steps has a gap.
fn is_in_gap(steps: u32) -> bool {
    for start in GAPS {
        if (start..start + STEPS_PER_GAP).contains(&steps) {
            return true;
        }
    }
    // A long lease has time for further gaps of one step.
    steps > GAPS[1] && steps.is_power_of_two()
}

/// If gaps are near, returns the time until they are over. A waiter keeps its place for that much
/// longer, so that it need not write during them.
pub(crate) fn time_to_outlast<V>(cached: &CachedRecord<V>, now: WallTime) -> Duration {
    let end = f64::from(GAPS[1] + STEPS_PER_GAP);
    let near = late_holders(cached, now).filter(|(_, steps)| (0.5..end).contains(steps));
    let times = near.map(|(holder, steps)| step(holder).mul_f64(end - steps));
    times.max().unwrap_or_default()
}

/// Returns the holders that are late and have not given up, each with its lateness.
fn late_holders<V>(cached: &CachedRecord<V>, now: WallTime) -> impl Iterator<Item = (&Entry, f64)> {
    let holders = cached.stored.holders.iter();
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

/// Returns whether more waiting could cost this client its lease or its place in this record.
/// A waiter gets its next chance only a third of its lease later.
pub(crate) fn is_urgent<V>(cached: &CachedRecord<V>, now: Moment) -> bool {
    let ends_within =
        |entry, span| cached.is_running(entry, now) && !cached.is_running(entry, now + span);
    let mut holders = (cached.own_holders.iter()).filter_map(|it| find(&cached.stored.holders, it));
    let mut waiters = (cached.own_waiters.iter()).filter_map(|it| find(&cached.stored.queue, it));
    holders.any(|it| ends_within(it, (it.duration() / 2).min(10 * STEP)))
        || waiters.any(|it| ends_within(it, it.turn_length() / 2))
}

/// Returns whether the operation claims a turn, or concerns a lease that may end during the gap.
/// Such an operation writes at once, because a later write would split the gap in two.
pub(crate) fn cannot_wait<V>(
    cached: &CachedRecord<V>,
    operation: Operation<'_>,
    gap: Duration,
    timeout: Duration,
) -> bool {
    let Operation::Execute(command) = operation else {
        return true;
    };
    let turn = command.tokens.waiter_token();
    find(&cached.stored.holders, turn.as_bytes()).is_some()
        || match command.action {
            Action::Release { .. } => command.ttl / 3 < gap,
            // The timeout of a renewal follows from the time that its lock has left.
            Action::Swap { .. } => timeout <= gap,
            _ => false,
        }
}

/// Returns how long an operation can pause without a risk to its own lease or place.
pub(crate) fn patience(operation: &Operation<'_>) -> Duration {
    let Some(command) = operation.command() else {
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
