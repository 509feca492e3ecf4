//! Checks S1, S2, S7 and S8 against what the holders see at one instant.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

use tenure_client::{Cause, Error, Held, Lost};
use tenure_core::time::Tick;
use tenure_sim::internal;
use tenure_sim::{Client, World};

use super::granted_lock::GrantedLock;
use super::{CheckerState, IMMEDIATE, outages};

/// Checks every lock. Returns the handles of the locks that have ended. The caller must unlock the
/// state before it drops them.
pub(super) fn probe(state: &mut CheckerState, world: &World) -> Vec<Held> {
    let mut holds = std::mem::take(&mut state.holds);
    let now = internal::true_time(world);
    let mut violations = Vec::new();
    let mut ended_locks = Vec::new();
    // For each held lock: its key, whether no fault excuses a second holder, and its request ID.
    let mut held: Vec<(String, bool, u64)> = Vec::new();
    for hold in &mut holds {
        let Some(view) = hold.held.clone() else {
            continue;
        };
        let request = &state.ledger.requests[&hold.request];
        let client = state.clients[&request.client].clone();
        let key = request.key.clone();
        if client.is_killed() {
            ended_locks.extend(hold.held.take());
            continue;
        }

        let id = hold.request;
        let mut report_violation = |text: String| violations.push(format!("{text} (request {id})"));
        let is_held = view.is_held();
        let lost = poll_lost(hold, &mut report_violation);

        // S7: a loss needs a reason, and must not come too early.
        if let Some(lost) = &lost {
            let stamp = internal::next_stamp(world);
            let confirmed = hold.confirmed;
            state.ledger.lost(hold.request, stamp);
            let key_changed = matches!(lost.cause, Cause::Gone | Cause::Replaced | Cause::Forced);
            let is_excused = confirmed
                .is_none_or(|confirmed| state.ledger.excused(hold.request, confirmed, now));
            // A release may find no key, because the key has expired or the command was repeated.
            if key_changed && !hold.guard_ended && !is_excused {
                report_violation(format!("S7 lost without a reason: {lost}"));
            }
            if matches!(lost.cause, Cause::Expired { .. }) {
                let result = state
                    .ledger
                    .check_give_up(hold.request, view.stop_window(lost));
                result.unwrap_or_else(&mut report_violation);
            }
            if !hold.guard_ended {
                let outage_violation = outages::check_loss(state, hold, &lost.cause, now);
                outage_violation.into_iter().for_each(&mut report_violation);
            }
        }

        // A lock that has ended never counts as held again.
        if is_held && (hold.loss_reported || hold.guard_ended) {
            report_violation("S1 still held after it was lost or released".to_owned());
        }
        if is_held && hold.seen_not_held {
            report_violation("S2 held again after is_held returned false".to_owned());
        }
        hold.seen_not_held |= !is_held;

        // S1: the validity rests on a write. Unless a fault excuses it, the server keeps the token
        // of that write until the validity ends.
        if is_held && !hold.loss_reported && !hold.guard_ended {
            let valid_until = client.now() + view.remaining();
            match state
                .ledger
                .find_validity_start(hold.request, valid_until, now)
            {
                Err(violation) => report_violation(violation),
                Ok(confirmed) => {
                    hold.confirmed = Some(confirmed.at);
                    if confirmed.is_strict {
                        let rate = 1.0 + client.drift_ppm() as f64 / 1e6;
                        let until = now + view.remaining().div_f64(rate);
                        let tokens = state
                            .servers
                            .iter()
                            .flat_map(|server| internal::stored_tokens(server, &key));
                        let on_server = Vec::from_iter(tokens);
                        let result = state
                            .ledger
                            .check_token_on_server(id, &confirmed, &on_server, until);
                        result.unwrap_or_else(&mut report_violation);
                    }
                    held.push((key, confirmed.is_strict, hold.request));
                }
            }
        }

        if !hold.loss_reported && !hold.guard_ended {
            check_reported_in_time(
                state,
                now,
                hold,
                &view,
                &client,
                is_held,
                &mut report_violation,
            );
        }
        if (hold.loss_reported || hold.guard_ended) && !is_held && hold.lost.is_none() {
            ended_locks.extend(hold.held.take());
        }
    }

    // Mutual exclusion can be checked only when all holders of this instant are known.
    violations.extend(state.ledger.check_holders(&mut held));
    state.holds = holds;
    for text in violations {
        world.log(|| format!("VIOLATION {text}"));
        state.ledger.violations.push(format!("{now:?} {text}"));
    }
    ended_locks
}

/// Polls for the loss of the lock, and checks that a waiting task would have been woken.
fn poll_lost(hold: &mut GrantedLock, report_violation: &mut impl FnMut(String)) -> Option<Lost> {
    let waiting = hold.lost.as_mut()?;
    let was_woken = hold.wake_flag.0.swap(false, Ordering::Relaxed);
    let waker = Waker::from(Arc::clone(&hold.wake_flag));
    let mut cx = Context::from_waker(&waker);
    match Pin::new(waiting).poll(&mut cx) {
        Poll::Ready(lost) => {
            if !was_woken {
                report_violation(
                    "a loss was reported without waking the task that waits for it".to_owned(),
                );
            }
            hold.loss_reported = true;
            hold.lost = None;
            Some(lost)
        }
        Poll::Pending => {
            // After a release, the future may never complete.
            if hold.guard_ended {
                hold.lost = None;
            }
            None
        }
    }
}

/// S1: the client reports a loss when the stop window begins, unless its process is paused. If the
/// key is gone, the client reports the loss as soon as it knows the cause, or fails to find the
/// cause.
fn check_reported_in_time(
    state: &CheckerState,
    now: Tick,
    hold: &mut GrantedLock,
    view: &Held,
    client: &Client,
    is_held: bool,
    report_violation: &mut impl FnMut(String),
) {
    if internal::was_paused_within(client, IMMEDIATE) {
        return;
    }
    let timing = &state.ledger.requests[&hold.request].timing;
    let stop_window = timing.validity() - timing.give_up_after();
    if matches!(view.check(), Err(Error::Lost(lost)) if lost.cause == Cause::Gone) {
        let known_for = now.saturating_since(*hold.key_gone_at.get_or_insert(now));
        // Replicas that do not confirm delay all commands on the connection, including those of
        // other locks.
        let max = if state.ledger.is_replicated(hold.request) {
            timing.lease()
        } else {
            timing.reply_timeout() * 2
        };
        if known_for > max + IMMEDIATE && !internal::was_paused_within(client, known_for * 2) {
            report_violation(format!(
                "S8 a loss has been known for {known_for:?}, but is not reported"
            ));
        }
        return;
    }
    if !is_held || view.remaining() + IMMEDIATE < stop_window {
        report_violation(format!(
            "S1 no loss is reported with {:?} of validity left, although the stop window is \
             {stop_window:?}",
            view.remaining()
        ));
    }
}
