//! Runs the state machine of a lease. This module turns the outcome of an operation into an input,
//! looks up the input in the transition table, and performs the listed actions.

use core::mem::{replace, take};

use super::hold::HoldState;
use super::rotation::TokenRotation;
use super::table::{self, Input, LeaseAction, State};
use super::waiting::{ChangeDetection, KnownHolder};
use super::watch::Notification;
use super::{
    Cause, CurrentOp, KeyLoss, Lease, LeaseEvent, LeaseOp, LeasePhase, Loss, OpKind, Outcome,
};
use crate::error::{Failure, ServerError};
use crate::time::Tick;

impl Lease {
    /// Converts the outcome of an operation into an input for the state machine.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    pub(super) fn outcome_to_input(&mut self, now: Tick, kind: OpKind, outcome: Outcome) -> Input {
        match outcome {
            Outcome::Granted { sent_at } => self.handle_granted(now, kind, sent_at),
            Outcome::Refused {
                own_attempt,
                remaining,
                will_notify,
            } => {
                // The key can contain a token of this request, from a command that got no reply
                // (rule S5).
                if let Some(input) =
                    own_attempt.and_then(|seen| self.handle_own_token(now, kind, seen))
                {
                    return input;
                }

                // A refused attempt can leave a place in the queue of a fair lock, which must be
                // removed later (rule S6).
                if let OpKind::Acquire { .. } = kind {
                    self.mark_maybe_in_queue();
                    self.attempts_to_clean_up.forget_oldest();
                }

                // The lock is known to be taken, so a wait that ends here reports a timeout and not
                // an error.
                self.last_failure = None;
                let valid_until = remaining.map(|remaining| now + remaining);
                self.handle_refused(KeyLoss::Replaced, valid_until, will_notify)
            }

            // The lock is free now, but this request has already used its only attempt.
            Outcome::Gone if self.state == State::ReplacingOldToken && self.is_single_attempt() => {
                self.last_failure = Some(Failure::NoReply);
                Input::FinalFailure
            }
            Outcome::Gone => {
                // Nobody holds the lock. If the wait ends now, it must not report a timeout, which
                // would mean that the lock is taken. The wait reports a timeout only if
                // `last_failure` is `None`.
                self.last_failure = Some(Failure::NoReply);
                self.handle_refused(KeyLoss::Gone, Some(now), false)
            }

            // The read has found the token, which ends the check after a reconnect.
            Outcome::StillHeld => {
                self.attempts_to_clean_up.remove(self.confirmed_attempt);
                Input::FoundOwnToken
            }

            // If a release does not find the holder's token, the lock normally counts as lost. A
            // repeated release is an exception, because the first try may have removed the token.
            // A loss that was known before is reported in any case (rule S8).
            Outcome::Released { was_held } => {
                let is_loss_known = self.hold().is_some_and(|hold| hold.key_loss.is_some());
                let is_removed = was_held || self.attempts_to_clean_up.may_have_been_removed;
                if is_removed && !is_loss_known {
                    Input::TokenRemoved
                } else {
                    Input::TokenNotFound
                }
            }

            // A command without a reply is neither a success nor a failure (rule S5). If it may
            // have been executed, `handle_failure` remembers what it may have written or removed.
            Outcome::Unanswered { maybe_executed, .. } if !maybe_executed => Input::Unsent,
            Outcome::Unanswered { failure, .. } => {
                let maybe_executed = true;
                if self.handle_failure(kind, failure, maybe_executed) {
                    Input::ReplyLost
                } else {
                    Input::FinalFailure
                }
            }

            Outcome::Failed {
                failure,
                maybe_executed,
            } => self.failure_to_input(kind, failure, maybe_executed),
        }
    }

    /// Converts an `Outcome::Failed` into an input for the state machine.
    fn failure_to_input(&mut self, kind: OpKind, failure: Failure, maybe_executed: bool) -> Input {
        self.forget_holder();
        let can_continue = self.handle_failure(kind, failure, maybe_executed);

        let is_out_of_memory = failure == Failure::Server(ServerError::OutOfMemory);
        let is_on_replica =
            matches!(failure, Failure::Server(ServerError::ReadOnly)) && !maybe_executed;

        // A server that is out of memory refuses the attempt, but this request may be in the
        // server's queue anyway. An earlier release by this process may have added the request to
        // the queue, because releases work even without free memory.
        if is_out_of_memory && matches!(kind, OpKind::Acquire { .. }) {
            self.mark_maybe_in_queue();
        }

        match kind {
            // A server without free memory cannot store a new token, but it can still renew the
            // lease with the current token.
            OpKind::RotateToken { .. } if is_out_of_memory => {
                self.rotation = TokenRotation::Paused;
                Input::Unsent
            }
            // An idle connection can outlast a failover. The next one may lead to the new primary.
            OpKind::Acquire { attempt: 1 } if is_on_replica && self.is_single_attempt() => {
                Input::Unsent
            }
            _ if can_continue && failure.is_temporary() => Input::Failed,
            _ => Input::FinalFailure,
        }
    }

    /// Handles a refusal that shows a token of this request in the key. Returns `None` if the
    /// request cannot use that token.
    fn handle_own_token(&mut self, now: Tick, kind: OpKind, seen_attempt: u32) -> Option<Input> {
        if self.was_written_by_this_holder(kind, seen_attempt) {
            // The key contains a token that this holder wrote. So that write succeeded, although
            // the client never saw a confirmation.
            self.set_current_token(now, seen_attempt);
            return Some(Input::FoundOwnToken);
        }

        if matches!(self.state, State::Acquiring | State::ReplacingOldToken) {
            self.confirmed_attempt = seen_attempt;
            // The key contains the token of `seen_attempt`, and the next operation will try to
            // replace this token. The replacement can fail, so remember the attempt. The client can
            // then delete the token when the request ends.
            //
            // `remember_attempt` also limits the number of attempts. This prevents an endless loop
            // if a proxy sends every command twice. In that case, the first copy of a command
            // writes a token, and the second copy finds that token in the key. The client then
            // sends a new command to replace the token, and the same thing happens again.
            if !self.remember_attempt(seen_attempt) {
                return Some(Input::FinalFailure);
            }
            return Some(Input::FoundOwnToken);
        }

        // Remember to delete the token when the request ends. Skip this step if the lock is held
        // and every renewal writes a new token. In that case, a clone of this virtual machine may
        // have written the token. Deleting the token would take the lock from the clone.
        if !(self.rotates_tokens() && self.state.is_held()) {
            self.attempts_to_clean_up.push(seen_attempt);
        }
        None
    }

    /// Handles a grant or a renewal.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    fn handle_granted(&mut self, now: Tick, kind: OpKind, sent_at: Tick) -> Input {
        self.update_confirmed_attempt(kind);
        let validity = self.timing().validity();
        let LeasePhase::Waiting(wait) = &mut self.phase else {
            self.extend_validity(sent_at);
            return Input::Granted;
        };
        let holder = take(&mut wait.holder);
        if holder.change_detection == ChangeDetection::NotificationAndEarlyPoll
            && holder.valid_until.is_some_and(|end| now < end)
        {
            // The previous holder released the lock before its lease ended, and the client noticed
            // this only by polling. So a notification was missed.
            //
            // If the previous holder's lease has expired (`now >= end`), the server may never have
            // sent a notification. For a shared lock, the server does not report that a holder's
            // lease has expired.
            self.watch.notification = Some(Notification::Missed);
        }
        self.attempts_to_clean_up.may_be_in_queue = false;
        let min_validity = match self.state {
            State::RenewingBeforeGrant => validity / 4,
            _ => validity / 2,
        };
        if (sent_at + validity).saturating_since(now) < min_validity {
            wait.last_held_at = Some(sent_at);
            return Input::GrantedLate;
        }
        self.phase = LeasePhase::Granted(HoldState::new(sent_at, now));
        Input::Granted
    }

    /// Handles a refusal: the key is missing, or it contains another token. `valid_until` is the
    /// time when that token expires, if known.
    fn handle_refused(
        &mut self,
        key_loss: KeyLoss,
        valid_until: Option<Tick>,
        will_notify: bool,
    ) -> Input {
        let change_detection = if will_notify {
            ChangeDetection::Notification
        } else {
            ChangeDetection::Polling
        };

        match &mut self.phase {
            LeasePhase::Waiting(wait) => {
                wait.last_held_at = None;
                wait.holder = KnownHolder {
                    valid_until,
                    change_detection,
                };
                if wait.is_single_attempt() {
                    Input::FinalRefusal
                } else {
                    Input::Refused
                }
            }
            LeasePhase::Granted(hold) => {
                hold.key_loss = Some(key_loss);
                Input::Refused
            }
        }
    }

    /// Handles a failed operation or a lost reply. Returns `false` if the request has to end.
    fn handle_failure(&mut self, kind: OpKind, failure: Failure, maybe_executed: bool) -> bool {
        self.last_failure = Some(failure);
        match kind {
            OpKind::Release => self.attempts_to_clean_up.may_have_been_removed |= maybe_executed,
            OpKind::RotateToken { attempt, .. } if maybe_executed => {
                self.attempts_to_clean_up.push_holder_token_attempt(attempt);
            }
            // The primary has replaced the old token, although the replicas have not confirmed this
            // write. So the client no longer has to delete the old token.
            OpKind::ReplaceOldToken { old, .. } if failure.is_unconfirmed_write() => {
                self.attempts_to_clean_up.remove(old)
            }
            // On the primary, this attempt has replaced the earlier shares of the request. Without
            // room for more, a long wait for a replica would end early.
            OpKind::Acquire { .. } if failure.is_unconfirmed_write() => {
                self.attempts_to_clean_up.forget_oldest()
            }
            _ => {}
        }
        match self.state {
            State::Acquiring | State::ReplacingOldToken if !maybe_executed => {
                !self.is_single_attempt()
            }
            // The current attempt may have left its token on the server, so remember to delete that
            // token.
            State::Acquiring | State::ReplacingOldToken | State::RenewingBeforeGrant => {
                self.remember_attempt(self.attempt) && !self.is_single_attempt()
            }
            _ => true,
        }
    }

    /// Remembers an attempt whose token may be on the server. Returns `false` if the request has
    /// too many such attempts and must fail.
    fn remember_attempt(&mut self, attempt: u32) -> bool {
        let can_continue =
            !self.attempts_to_clean_up.is_full() || self.attempts_to_clean_up.contains(attempt);
        self.attempts_to_clean_up.push(attempt);
        if !can_continue {
            self.last_failure = Some(Failure::TooManyUnanswered);
        }
        can_continue
    }

    // Most callers pass a constant input, so that only a few branches remain.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    pub(super) fn apply(&mut self, input: Input, now: Tick) {
        let Some(rule) = table::rule(self.state, input) else {
            return;
        };
        #[cfg(any(test, feature = "_cells"))]
        table::transitions::count(self.state, input);
        self.cancel_current_op(input, rule.next);
        let from = replace(&mut self.state, rule.next);
        for action in rule.actions {
            match *action {
                // Fast path: a renewal consists of these two actions. `perform_action` does the
                // same, but is not inlined.
                LeaseAction::RenewLease => self.renew(),
                LeaseAction::ReportRenewal => self.report_success_and_schedule_renewal(*action),
                action => self.perform_action(action, from, input, now),
            }
        }
        if self.state == State::CleaningUp {
            self.schedule_cleanup_or_finish(now);
        }
    }

    /// Cancels the current operation before a change to the state `next`. Does nothing if `input`
    /// is `OperationDispatched`. A clean-up also continues if `next` is `State::CleaningUp`.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    fn cancel_current_op(&mut self, input: Input, next: State) {
        let is_clean_up = matches!(self.current_op, CurrentOp::Due(kind) | CurrentOp::Dispatched(kind) if kind == OpKind::Release);
        if input == Input::OperationDispatched || (is_clean_up && next == State::CleaningUp) {
            return;
        }
        if let CurrentOp::Dispatched(kind) = self.current_op {
            if let OpKind::RotateToken { attempt, .. } = kind {
                self.attempts_to_clean_up.push_holder_token_attempt(attempt);
            }
            let seq = self.seq;
            self.cancelled_op = Some(LeaseOp { seq, kind });
        }
        self.current_op = CurrentOp::Idle;
    }

    /// Schedules a release if one of this request's tokens may still be on the server. Otherwise,
    /// moves to `State::Done`.
    pub(super) fn schedule_cleanup_or_finish(&mut self, now: Tick) {
        if self.attempts_to_clean_up.is_empty()
            || self.all_tokens_expire_at.is_some_and(|at| at <= now)
        {
            self.apply(Input::NoTokensLeft, now);
        } else if self.current_op == CurrentOp::Idle && self.next_action_at.is_none() {
            self.current_op = CurrentOp::Due(OpKind::Release);
            if self.attempt == 0 {
                self.limit_time_to_leave_queue(now);
            }
        }
    }

    /// A request that began during an outage has seen no connection go down. Without a limit, it
    /// would wait to leave the store's queue for as long as the outage lasts.
    ///
    /// If it has made no attempt, only an earlier release can have put it there. That place lasts
    /// for two waiter leases at most, and the third one allows for the drift of clocks.
    fn limit_time_to_leave_queue(&mut self, now: Tick) {
        let waiter_lease = self.waiter_lease().unwrap_or_default();
        let place_ends_by = now + self.reply_timeout() + 3 * waiter_lease;
        self.all_tokens_expire_at.get_or_insert(place_ends_by);
    }

    fn renew(&mut self) {
        self.next_action_at = None;
        self.current_op = CurrentOp::Due(self.next_renewal_op());
    }

    #[inline(never)] // Inlining would slow down renewals.
    fn perform_action(&mut self, action: LeaseAction, from: State, input: Input, now: Tick) {
        let confirmed = self.confirmed_attempt;
        match action {
            // Cancel the timer for the next attempt. Otherwise the client would wait for the timer
            // before deleting this request's tokens.
            LeaseAction::Nothing if self.state == State::CleaningUp => self.next_action_at = None,
            LeaseAction::Nothing => {}

            LeaseAction::MakeAttempt => self.make_attempt(now),
            // The key has the token of an earlier attempt, and nobody knows how much of its lease
            // is left. A new write gives the validity a known start (rules S1 and S5).
            LeaseAction::ReplaceOldToken => {
                self.current_op = CurrentOp::Due(OpKind::ReplaceOldToken {
                    attempt: self.attempt + 1,
                    old: confirmed,
                });
            }
            // The grant has arrived with too little validity left to hand it to the caller.
            LeaseAction::RenewBeforeGrant => {
                self.current_op = CurrentOp::Due(OpKind::Renew { attempt: confirmed })
            }
            LeaseAction::ReportAcquisition | LeaseAction::ReportRenewal => {
                self.report_success_and_schedule_renewal(action)
            }

            LeaseAction::RenewLease => self.renew(),
            LeaseAction::ReadKey => {
                self.watch.mark_read_started(now);
                self.current_op = CurrentOp::Due(OpKind::Read { attempt: confirmed });
            }
            LeaseAction::ReadKeyLater => {
                let next_read = now + self.retry_delay();
                self.watch.schedule_read(next_read);
            }
            // An error does not end the lock while there is time for another renewal (rule S7).
            LeaseAction::RenewLater => {
                let failure = self.last_failure.unwrap_or(Failure::NoReply);
                self.report(LeaseEvent::RenewalFailed(failure));
                self.next_action_at = Some(now + self.retry_delay());
            }

            LeaseAction::AttemptLater => self.schedule_attempt(now),
            // The newest attempt may have left its token in the store (rule S6).
            LeaseAction::MarkAttemptForCleanUp => self.attempts_to_clean_up.push(self.attempt),

            LeaseAction::ReportHeldByOther => {
                let end = self.waiting().and_then(|wait| wait.holder.valid_until);
                let remaining = end.map(|end| end.saturating_since(now));
                self.end_with_event(LeaseEvent::HeldByOther { remaining });
            }
            LeaseAction::ReportTimeout => self.end_wait_at_deadline(now),
            LeaseAction::ReportFailure => self.end_with_last_failure(),
            LeaseAction::ReportSlowReplies => self.end_with_failure(Failure::SlowReplies),
            LeaseAction::ReportClientClosed => self.end_with_failure(Failure::Closed),
            LeaseAction::ReportLoss => self.report_loss(from, input, now),

            // The holder lets go, so its token must be deleted (rule S6). The caller waits only a
            // limited time for the confirmation.
            LeaseAction::RememberToken => {
                self.remember_confirmed_token();
                let limit = self.reply_timeout().min(self.timing().lease());
                if let LeasePhase::Granted(hold) = &mut self.phase {
                    hold.ends_by = Some(now + limit);
                }
            }
            LeaseAction::CleanUp => {
                self.next_action_at = None;
                self.current_op = CurrentOp::Due(OpKind::Release);
            }
            LeaseAction::CleanUpLater => {
                self.next_action_at = Some(now + self.retry_delay());
                // Set `all_tokens_expire_at`, so that the retries stop once all tokens have
                // expired. `handle_connection_down` does nothing else, so it is safe to call even
                // if the connection is still open.
                self.handle_connection_down(now);
            }

            LeaseAction::ReportRelease => {
                self.end_with_event(LeaseEvent::Released { confirmed: true })
            }
            LeaseAction::ReportUnconfirmedRelease => {
                // A loss that is already known is reported even without a reply (rule S8).
                self.final_event = Some(match self.hold().and_then(|hold| hold.key_loss) {
                    Some(_) => LeaseEvent::Lost(Loss {
                        cause: Cause::Gone,
                        stop_by: now,
                    }),
                    None => LeaseEvent::Released { confirmed: false },
                });
            }
            LeaseAction::ReportLossBeforeRelease => {
                // If the lease has already run out, report that the lock expired, not that it was
                // deleted.
                let valid_until = self.validity_end().unwrap_or(now);
                let late_by = now.saturating_since(valid_until);
                let cause = if late_by.is_zero() {
                    Cause::Gone
                } else {
                    Cause::Expired { late_by }
                };
                let stop_by = now.min(valid_until);
                self.end_with_event(LeaseEvent::Lost(Loss { cause, stop_by }));
            }
            LeaseAction::ReportAbandonment => self.end_with_event(LeaseEvent::Abandoned),
        }
    }

    pub(super) fn report(&mut self, event: LeaseEvent) {
        self.next_event.get_or_insert(event);
    }

    pub(super) fn end_with_last_failure(&mut self) {
        self.end_with_failure(self.last_failure.unwrap_or(Failure::NoReply));
    }

    fn end_with_failure(&mut self, failure: Failure) {
        self.end_with_event(LeaseEvent::Failed(failure));
    }

    pub(super) fn end_with_event(&mut self, event: LeaseEvent) {
        self.next_action_at = None;
        self.final_event = Some(event);
    }
}
