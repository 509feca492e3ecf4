//! A held lock: how long it is valid, its minimum and maximum hold times, and how it is lost.

use core::time::Duration;

use super::table::{Input, LeaseAction};
use super::{Cause, KeyLoss, Lease, LeaseEvent, LeasePhase, Loss, State};
use crate::error::Failure;
use crate::time::{Tick, micros};

/// The state of a granted lock. The client keeps this state until the lock has been removed from
/// the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HoldState {
    /// When the client sent the last command that acquired or renewed the lock. The lock's validity
    /// is counted from this time.
    pub(super) validity_start: Tick,
    /// The time at which the grant was reported. `None` if the caller never got the lock.
    pub(super) granted_at: Option<Tick>,
    /// How the key was lost: deleted or overwritten. `None` until a reply shows a loss.
    pub(super) key_loss: Option<KeyLoss>,
    /// The latest time at which the end of the lock is reported. This is the time limit of a held
    /// lock. After a release or the loss of the key, it is the end of the wait for the server's
    /// reply.
    pub(super) ends_by: Option<Tick>,
}

impl HoldState {
    #[cfg(feature = "alloc")]
    pub(super) fn was_renewed(&self) -> bool {
        self.granted_at.is_some_and(|at| self.validity_start > at)
    }

    pub(super) const fn new(validity_start: Tick, granted_at: Tick) -> HoldState {
        HoldState {
            validity_start,
            granted_at: Some(granted_at),
            key_loss: None,
            ends_by: None,
        }
    }
}

impl Lease {
    #[cfg(feature = "alloc")]
    pub(crate) fn granted_at(&self) -> Option<Tick> {
        self.hold()?.granted_at
    }

    pub(super) fn hold(&self) -> Option<&HoldState> {
        match &self.phase {
            LeasePhase::Granted(hold) => Some(hold),
            LeasePhase::Waiting(_) => None,
        }
    }

    /// Returns the time until which the client may rely on the last grant or renewal. Unlike
    /// `valid_until`, this also returns a time for a lock that was lost or released.
    pub(super) fn validity_end(&self) -> Option<Tick> {
        let hold = self.hold()?;
        Some(hold.validity_start + self.timing().validity())
    }

    pub(super) fn give_up_at(&self) -> Option<Tick> {
        let hold = self.hold()?;
        let give_up_at = hold.validity_start + self.timing().give_up_after();
        Some(give_up_at.min(hold.ends_by.unwrap_or(Tick::MAX)))
    }

    /// Reports the lock as lost if its validity has ended.
    pub(super) fn check_expiry(&mut self, now: Tick) {
        if self.state.is_held() && self.validity_end().is_some_and(|end| now >= end) {
            self.give_up(now);
        }
    }

    #[cold]
    fn give_up(&mut self, now: Tick) {
        self.apply(Input::GiveUp, now);
    }

    /// Reports a held lock as lost, with no time left to stop the work.
    #[cfg(feature = "alloc")]
    pub(crate) fn handle_clock_went_back(&mut self, now: Tick) {
        if self.state.is_held() {
            self.give_up(now);
            self.final_event = Some(LeaseEvent::Lost(Loss {
                cause: Cause::ClockWentBack,
                stop_by: now,
            }));
        }
    }

    /// Reports the lock as lost with [`Cause::TimeLimit`] at `end`, unless it ends earlier. Until
    /// then the lease is renewed as usual, so the work still has time to stop afterwards. Does
    /// nothing if the lock is not held.
    pub fn set_time_limit(&mut self, end: Tick) {
        if let (LeasePhase::Granted(hold), true) = (&mut self.phase, self.state.is_held()) {
            hold.ends_by = Some(end.min(hold.ends_by.unwrap_or(Tick::MAX)));
        }
    }

    #[cfg(feature = "alloc")]
    pub(crate) fn clear_time_limit(&mut self) {
        let LeasePhase::Granted(hold) = &mut self.phase else {
            return;
        };
        if self.state.is_held() && hold.key_loss.is_none() {
            hold.ends_by = None;
        }
    }

    /// Returns the deadline for sending renewals. A renewal sent after this deadline would keep the
    /// lock valid for longer than [`max_hold`](crate::config::LeaseConfig::max_hold).
    fn renewals_allowed_until(&self) -> Option<Tick> {
        let max_hold_end = self.hold()?.granted_at? + self.timing().max_hold()?;
        Some(max_hold_end - self.timing().validity())
    }

    /// Returns whether a renewal sent at `now` would keep the lock valid beyond `max_hold`.
    pub(super) fn exceeds_max_hold(&self, now: Tick) -> bool {
        self.renewals_allowed_until()
            .is_some_and(|latest| now > latest)
    }

    /// Extends the lock's validity after a renewal that was sent at `sent_at`. Never moves the
    /// expiry to an earlier time.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    pub(super) fn extend_validity(&mut self, sent_at: Tick) {
        // Never extend the validity beyond `max_hold`, even if the server keeps the key for longer.
        let latest = self.renewals_allowed_until().unwrap_or(Tick::MAX);
        if let LeasePhase::Granted(hold) = &mut self.phase {
            hold.validity_start = hold.validity_start.max(sent_at.min(latest));
        }
    }

    /// Returns how much of the [minimum hold time](crate::config::LeaseConfig::min_hold) is left at
    /// `now`. Returns `None` if no time is left, or if the lock was never granted.
    ///
    /// If a release finds [the holder's token](super::AttemptsToCleanUp::holder_token_attempts) in
    /// the key, the store must keep the lock taken for the returned duration. If the release finds
    /// a token from a failed attempt, the store deletes that token at once.
    pub fn remaining_min_hold_time(&self, now: Tick) -> Option<Duration> {
        let end = self.hold()?.granted_at? + self.timing().min_hold();
        (end > now && !self.holder_token_attempts().is_empty()).then(|| end.saturating_since(now))
    }

    /// Cancels a request before the caller has received the lock. Unlike
    /// [`drop_guard`](Lease::drop_guard), this method ignores the minimum hold time, because no
    /// work was done under the lock.
    pub fn cancel(&mut self, now: Tick) {
        self.drop_guard(now);
        if let LeasePhase::Granted(hold) = &mut self.phase {
            hold.granted_at = None;
        }
    }

    /// Records that the key was deleted or overwritten, so the lock no longer counts as held. Call
    /// this as soon as you know of the loss, even if more replies to the current operation are
    /// still to come.
    ///
    /// The `Lost` event is emitted when the current operation completes, but no later than
    /// [`Timing::reply_timeout`](crate::config::Timing::reply_timeout) after this call. If the
    /// lease has already run out, this call does nothing, because the key may simply have expired.
    /// It also does nothing after an unanswered release, which may have removed the key.
    pub fn handle_key_loss(&mut self, key_loss: KeyLoss, now: Tick) {
        if self.attempts_to_clean_up.may_have_been_removed {
            return;
        }
        let is_valid = self.validity_end().is_some_and(|end| now < end);
        match &mut self.phase {
            LeasePhase::Granted(hold) if is_valid && hold.key_loss.is_none() => {
                hold.key_loss = Some(key_loss);
                if self.state.is_held() {
                    hold.ends_by = Some(now + self.settings.timing.reply_timeout());
                    self.report(LeaseEvent::NoLongerHeld);
                }
            }
            _ => {}
        }
    }

    /// Remembers that the last confirmed token may still be on the server.
    pub(super) fn remember_confirmed_token(&mut self) {
        let attempt = self.confirmed_attempt;
        self.attempts_to_clean_up.push_confirmed_attempt(attempt);
    }

    /// Reports that the lock was acquired or renewed, and schedules the next renewal.
    pub(super) fn report_success_and_schedule_renewal(&mut self, action: LeaseAction) {
        let Some(&hold) = self.hold() else { return };
        let valid_until = hold.validity_start + self.timing().validity();
        self.report(match action {
            LeaseAction::ReportAcquisition => LeaseEvent::Acquired { valid_until },
            _ => LeaseEvent::Renewed { valid_until },
        });
        self.last_failure = None;
        self.watch.handle_key_write(hold.validity_start);
        let interval = self.timing().renew_every();
        // Shorten the interval by a random amount. This spreads out the renewals of locks that were
        // acquired at the same time.
        self.next_action_at = interval.map(|interval| {
            let jitter_us = self.rng.number_up_to(micros(interval) / 10);
            hold.validity_start + Duration::from_micros(micros(interval) - jitter_us)
        });
    }

    /// Returns how long to wait before trying again to renew the lock, read the key or delete
    /// leftover tokens. The delay is random.
    pub(super) fn retry_delay(&mut self) -> Duration {
        let max_delay = self.timing().reply_timeout() / 2;
        max_delay / 2 + self.rng.duration_up_to(max_delay / 2) + Duration::from_micros(1)
    }

    pub(super) fn report_loss(&mut self, from: State, input: Input, now: Tick) {
        let Some(&hold) = self.hold() else { return };
        let renews = self.timing().renew_every().is_some();
        let cause = match hold.key_loss {
            Some(KeyLoss::Gone) => Cause::Gone,
            Some(KeyLoss::Replaced) => Cause::Replaced,
            None if input == Input::Close => Cause::Closed,
            // After a long pause the lock has expired too, which matters more.
            None if hold.ends_by == self.give_up_at() && Some(now) < self.validity_end() => {
                Cause::TimeLimit
            }
            // The client stopped renewing the lock because of the maximum hold time (`max_hold`).
            None if from != State::Renewing && self.next_action_at.is_none() && renews => {
                Cause::MaxHold
            }
            None => Cause::Expired {
                late_by: now.saturating_since(hold.validity_start + self.timing().give_up_after()),
            },
        };
        let mut stop_by = now;
        if hold.key_loss.is_none() {
            stop_by = hold.validity_start + self.timing().validity();
            self.remember_confirmed_token();
            // If `last_failure` is `None`, it means that the client knows who holds the lock. That
            // is no longer true, so set a failure, unless the lock has ended as planned.
            let is_planned = match cause {
                Cause::TimeLimit | Cause::MaxHold => true,
                Cause::Expired { .. } => !renews,
                _ => false,
            };
            if !is_planned {
                self.last_failure.get_or_insert(Failure::NoReply);
            }
        } else if !self.needs_check_after_reconnect() {
            // The key no longer contains our token, so there is nothing to delete. Even if a
            // delayed renewal still reaches the server, the server refuses it, so the token cannot
            // come back.
            self.attempts_to_clean_up.remove_holder_token_attempts();
        }
        self.end_with_event(LeaseEvent::Lost(Loss { cause, stop_by }));
    }

    /// Returns whether the lock was lost, other than by `time_limit`, `max_hold` or `no_renew`.
    #[cfg(feature = "alloc")]
    pub(crate) fn was_lost_by_failure(&self) -> bool {
        let has_lost_key = self.hold().is_some_and(|hold| hold.key_loss.is_some());
        self.state == State::Lost && (has_lost_key || self.last_failure.is_some())
    }
}
