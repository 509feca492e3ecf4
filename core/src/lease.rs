//! A single lock: when to acquire, renew, retry and release it. This module does no I/O and
//! allocates no memory.
//!
//! A [`Lease`] returns the [operation](LeaseOp) that it needs next, receives its [`Outcome`], and
//! reports [events](LeaseEvent). The driver decides where the operations run: on Redis, in a
//! database or in a test.
//!
//! `Lease` has four kinds of methods. None of them reads a clock:
//!
//! - *Getters* take `&self`: [`is_held_at`](Lease::is_held_at),
//!   [`valid_until`](Lease::valid_until), [`deadline`](Lease::deadline).
//! - *Inputs* report what has happened: [`handle_outcome`](Lease::handle_outcome),
//!   [`handle_timeout`](Lease::handle_timeout) and others.
//! - *Requests* say what the caller wants: [`release`](Lease::release), [`abandon`](Lease::abandon)
//!   and others.
//! - *Outputs* say what the driver has to do: [`poll_op`](Lease::poll_op),
//!   [`poll_event`](Lease::poll_event). Call them until they return `None`.
//!
//! After each input or request, call `poll_op` and `poll_event` until they return `None`, and then
//! call `deadline`. It is safe to poll later, but doing so delays the operations and events. A
//! `Lease` ignores any call that does not apply to its current state. The driver must also
//! [time out each operation](#what-your-driver-must-do).
//!
//! ```
//! use core::time::Duration;
//! use tenure_core::config::{LeaseConfig, Wait};
//! use tenure_core::lease::{LeaseEvent, Lease, OpKind, Outcome};
//! use tenure_core::time::Tick;
//!
//! let timing = LeaseConfig::new(Duration::from_secs(30)).build()?;
//! let start = Tick::from_micros(0);
//! let mut lease = Lease::new(start, timing, Wait::Now, Duration::from_secs(10), 1);
//! lease.start_attempts(start);
//!
//! let op = lease.poll_op().unwrap();
//! assert_eq!(op.kind, OpKind::Acquire { attempt: 1 });
//!
//! // The store replies after 3 ms. The command was sent at `start`.
//! let now = start + Duration::from_millis(3);
//! lease.handle_outcome(now, op.seq, Outcome::Granted { sent_at: start });
//! assert!(matches!(lease.poll_event(), Some(LeaseEvent::Acquired { .. })));
//!
//! // The validity is counted from the time at which the command was sent. It is one margin shorter
//! // than the lease.
//! assert!(lease.is_held_at(start + Duration::from_secs(26)));
//! assert!(!lease.is_held_at(start + Duration::from_secs(27)));
//! # Ok::<(), tenure_core::error::ConfigError>(())
//! ```
//!
//! # What your driver must do
//!
//! If you drive a `Lease` yourself, for example without an allocator, follow the
//! [rules for time and sleeping](crate#without-driver), and also these:
//!
//! - **Time out every operation yourself.** `deadline` does not cover a missing reply. After
//!   [`reply_timeout`](Lease::reply_timeout), reset the connection, report
//!   [`Outcome::Unanswered`], and call [`handle_connection_down`](Lease::handle_connection_down).
//!   Otherwise, one lost reply can lose the lock, or leave a request waiting forever. After you
//!   reconnect, call [`handle_connection_up`](Lease::handle_connection_up).
//! - **Give each attempt its own token:** a random secret for the request, plus the attempt number.
//!   Otherwise, a delayed command can change the lock that a later attempt holds.
//! - **Compare the token and write in one command or script.** In the repository, `docs/internals/wire.md`
//!   lists the commands for each server. On Redis, renew with a script: `SET .. IFEQ` can lose the
//!   key or crash Redis 8.6.
//! - **In a release, keep the key** for the [rest](Lease::remaining_min_hold_time) of `min_hold`.
//! - **After a loss, stop the work, and then call [`release`](Lease::release).** Keep driving the
//!   lease until its state is [`State::Done`].
//!
//! `examples/event-loops/src/bin/no_alloc/lock.rs` in the repository is such a driver, on fixed
//! buffers. It is safe to copy.

mod act;
mod attempts;
mod hold;
mod rotation;
pub mod table;
#[cfg(test)]
mod tests;
mod types;
mod waiting;
mod watch;

use core::num::NonZeroU32;
use core::time::Duration;

use crate::config::{
    DEFAULT_MAX_POLL_INTERVAL, DEFAULT_REPLY_TIMEOUT, DEFAULT_WAITER_LEASE, Timing, Wait,
};
use crate::error::Failure;
use crate::rng::Rng;
use crate::time::{Deadline, DeadlineReason, Tick, micros};

pub use attempts::AttemptsToCleanUp;
use hold::HoldState;
use rotation::TokenRotation;
use table::Input;
pub use table::State;
pub use types::{Cause, KeyLoss, LeaseEvent, LeaseOp, Loss, OpKind, Outcome, Seq};
use waiting::Waiting;
use watch::KeyWatch;

/// The settings of a lease.
#[derive(Clone, Copy, Debug)]
struct LeaseSettings {
    timing: Timing,
    /// The reply timeout, in milliseconds. `timing` can have a shorter one for renewals.
    reply_timeout_ms: u32,
    /// Even if the store sends notifications, a waiter tries again after at most this many
    /// milliseconds.
    max_poll_interval_ms: u32,
    /// How long the request keeps its place in the queue after an attempt, in milliseconds. `None`
    /// if the lock is not fair.
    waiter_lease_ms: Option<NonZeroU32>,
    /// Whether replicas have to confirm every write.
    has_replicas: bool,
}

/// The phase of a request, with the data for that phase. A request is either waiting for the lock
/// or has been granted the lock.
#[derive(Clone, Copy, Debug)]
enum LeasePhase {
    Waiting(Waiting),
    Granted(HoldState),
}

/// The operation that a `Lease` needs the driver to send (`Due`), or that the driver has already
/// taken (`Dispatched`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CurrentOp {
    Idle,
    Due(OpKind),
    Dispatched(OpKind),
}

/// A request for a lock. After the grant, the same value represents the held lock. See the
/// [module documentation](self).
#[derive(Clone, Debug)]
#[must_use]
pub struct Lease {
    state: State,
    phase: LeasePhase,
    settings: LeaseSettings,
    /// The time of the next attempt to acquire the lock, to renew it, or to delete this request's
    /// tokens from the store.
    next_action_at: Option<Tick>,
    /// The time by which all tokens of this request will have expired on the server. After this
    /// time, the client no longer needs to delete them. The client sets this field when it loses
    /// the connection, when it fails to delete the tokens, or when the request ends before its
    /// first attempt. It clears the field when an operation writes or renews a token.
    all_tokens_expire_at: Option<Tick>,
    /// The last failure. It is reset to `None` when a reply shows who holds the lock.
    last_failure: Option<Failure>,
    current_op: CurrentOp,
    cancelled_op: Option<LeaseOp>,
    /// The number of the newest operation.
    seq: Seq,
    /// The number of the newest attempt.
    attempt: u32,
    /// The number of the attempt whose token was last confirmed by the server.
    confirmed_attempt: u32,
    attempts_to_clean_up: AttemptsToCleanUp,
    rotation: TokenRotation,
    watch: KeyWatch,
    /// The next event for the driver. While this field is set, `report` discards new events. The
    /// final event has its own field, `final_event`, so it is never discarded.
    next_event: Option<LeaseEvent>,
    /// The final event, which reports how the request or the held lock has ended. `None` after the
    /// driver has taken the event.
    final_event: Option<LeaseEvent>,
    rng: Rng,
}

impl Lease {
    /// Creates a request. It does nothing until [`start_attempts`](Lease::start_attempts) is
    /// called.
    ///
    /// `single_attempt_timeout` is the time limit for a request that makes only a
    /// [single attempt](Wait::is_single_attempt). If no reply arrives in this time, the request
    /// fails, and its token is removed from the server. `seed` determines the random delays. It
    /// need not be secret.
    pub fn new(
        now: Tick,
        timing: Timing,
        wait: Wait,
        single_attempt_timeout: Duration,
        seed: u64,
    ) -> Lease {
        Lease {
            state: State::Queued,
            phase: LeasePhase::Waiting(Waiting::new(now, wait, single_attempt_timeout)),
            settings: LeaseSettings {
                timing,
                reply_timeout_ms: millis(DEFAULT_REPLY_TIMEOUT),
                max_poll_interval_ms: millis(DEFAULT_MAX_POLL_INTERVAL),
                waiter_lease_ms: None,
                has_replicas: false,
            },
            next_action_at: None,
            all_tokens_expire_at: None,
            last_failure: Some(Failure::NoReply),
            current_op: CurrentOp::Idle,
            cancelled_op: None,
            seq: 0,
            attempt: 0,
            confirmed_attempt: 0,
            attempts_to_clean_up: AttemptsToCleanUp::default(),
            rotation: TokenRotation::Off,
            watch: KeyWatch::default(),
            next_event: None,
            final_event: None,
            rng: Rng::new(seed),
        }
    }

    /// Sets the reply timeout. Default: 5 s. While the lock is held, [`Timing::reply_timeout`]
    /// applies if it is shorter.
    pub fn with_reply_timeout(mut self, timeout: Duration) -> Lease {
        self.settings.reply_timeout_ms = millis(timeout);
        self
    }

    /// Sets the longest delay between two attempts of a waiter that gets notifications. Values
    /// below 400 ms are raised to 400 ms. Default: [`DEFAULT_MAX_POLL_INTERVAL`], 10 s.
    pub fn with_max_poll_interval(mut self, interval: Duration) -> Lease {
        self.settings.max_poll_interval_ms = millis(interval.max(waiting::MAX_BACKOFF));
        self
    }

    /// Makes the lock fair if `waiter_lease` is set. The store queues the waiters for a fair lock,
    /// and grants it in the order of their requests. `waiter_lease` is how long a waiter stays in
    /// the queue after each attempt.
    ///
    /// The store must maintain the queue of waiters. On [`OpKind::Acquire`], the store grants the
    /// lock only if the request is first in line, and otherwise adds the request to the queue. On
    /// [`OpKind::Release`], the store also removes the request from the queue.
    pub fn with_fairness(mut self, waiter_lease: Option<Duration>) -> Lease {
        self.settings.waiter_lease_ms =
            waiter_lease.and_then(|lease| NonZeroU32::new(millis(lease)));
        self
    }

    /// Turns a request that is already waiting into a [fair](Lease::with_fairness) request. After
    /// each attempt, the waiter keeps its place in the queue for [`DEFAULT_WAITER_LEASE`], 5 s.
    pub fn make_fair(&mut self) {
        self.settings.waiter_lease_ms = NonZeroU32::new(millis(DEFAULT_WAITER_LEASE));
        self.mark_maybe_in_queue();
    }

    /// Remembers that this request may be in the store's queue for a fair lock. If the request ends
    /// without the lock, the client removes it from that queue.
    ///
    /// A request can be in the store's queue even before its first attempt. When a process releases
    /// the lock, the release command adds that process's next waiting request to the queue.
    fn mark_maybe_in_queue(&mut self) {
        self.attempts_to_clean_up.may_be_in_queue |= self.is_fair() && !self.is_single_attempt();
    }

    // ---- getters ----

    /// Returns whether the lock is granted in the order of the requests.
    pub fn is_fair(&self) -> bool {
        self.settings.waiter_lease_ms.is_some()
    }

    /// Returns how long a waiter keeps its place in the queue after an attempt, or `None` if the
    /// lock is not fair.
    pub fn waiter_lease(&self) -> Option<Duration> {
        let ms = u64::from(self.settings.waiter_lease_ms?.get());
        Some(Duration::from_millis(ms))
    }

    /// Returns `true` if the request is limited to one attempt and has not been granted yet.
    pub fn is_single_attempt(&self) -> bool {
        self.waiting().is_some_and(Waiting::is_single_attempt)
    }

    /// Returns whether the request is still waiting for the lock. Always `false` for a request that
    /// makes only one attempt.
    pub fn is_waiting(&self) -> bool {
        use State::{Acquiring, Backoff, Queued, Ready};
        matches!(self.state, Queued | Ready | Acquiring | Backoff) && !self.is_single_attempt()
    }

    /// Returns the state of the lease.
    pub fn state(&self) -> State {
        self.state
    }

    /// Returns whether the lock is held at `now`. Read the clock just before this call.
    ///
    /// Returns `false` once the lock has been released or reported as lost.
    pub fn is_held_at(&self, now: Tick) -> bool {
        self.valid_until().is_some_and(|end| now < end)
    }

    /// Returns the end of the lock's validity, or `None` if the lock is not held. Without a renewal,
    /// the lock is reported as lost earlier, at the start of the stop window.
    pub fn valid_until(&self) -> Option<Tick> {
        let is_held = self.state.is_held() && self.hold()?.key_loss.is_none();
        if !is_held {
            return None;
        }
        self.validity_end()
    }

    /// Returns the validated timing settings.
    pub fn timing(&self) -> &Timing {
        &self.settings.timing
    }

    /// Returns the attempts that may have left a token on the server. [`OpKind::Release`] deletes
    /// these tokens.
    pub fn attempts_to_clean_up(&self) -> &AttemptsToCleanUp {
        &self.attempts_to_clean_up
    }

    /// Returns the number of the newest attempt.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns the most recent failure. The failure is cleared when a reply grants the lock, renews
    /// it, or shows that another request holds it.
    pub fn last_failure(&self) -> Option<Failure> {
        self.last_failure
    }

    /// Returns whether [`poll_op`](Lease::poll_op) has an operation.
    pub fn has_op(&self) -> bool {
        matches!(self.current_op, CurrentOp::Due(_))
    }

    /// Returns whether this `Lease` is still waiting for the outcome of operation `seq`.
    pub fn awaits_reply(&self, seq: Seq) -> bool {
        matches!(self.current_op, CurrentOp::Dispatched(_)) && self.seq == seq
    }

    /// Returns how long the driver waits for the reply to the current operation. If no reply
    /// arrives in this time, the driver closes the connection.
    ///
    /// This is the value from [`with_reply_timeout`](Lease::with_reply_timeout). While the lock is
    /// held, it is [`Timing::reply_timeout`] if that is shorter.
    #[inline]
    pub fn reply_timeout(&self) -> Duration {
        let mut limit_us = u64::from(self.settings.reply_timeout_ms) * 1_000;
        if self.state.is_held() {
            limit_us = limit_us.min(micros(self.timing().reply_timeout()));
        }
        Duration::from_micros(limit_us)
    }

    /// Returns the timeout for a connection attempt that begins at `now`. The timeout is half of
    /// the time until the lock would be reported as lost, but at least [`Timing::reply_timeout`].
    pub fn max_connect_time(&self, now: Tick) -> Duration {
        let half_of_time_left = self.give_up_at().unwrap_or(Tick::MAX).saturating_since(now) / 2;
        half_of_time_left.max(self.timing().reply_timeout())
    }

    /// Returns the time at which to call [`handle_timeout`](Lease::handle_timeout). It does not
    /// include the [timeout of a reply](Lease::reply_timeout), for which the driver needs a timer.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    pub fn deadline(&self) -> Deadline {
        use DeadlineReason::{
            AllTokensExpired, CleanUpRetry, GiveUp, KeyReadDue, RenewalDue, Retry,
        };
        let at = |tick: Option<Tick>, why| tick.map_or(Deadline::Never, |at| Deadline::At(at, why));
        let key_read = || at(self.watch.read_due_at(), KeyReadDue);
        let wait_end = || {
            at(
                self.waiting().and_then(Waiting::end),
                DeadlineReason::WaitTimeout,
            )
        };
        let next_action = |why| at(self.next_action_at, why);
        let clean_up = || {
            at(self.all_tokens_expire_at, AllTokensExpired).or_earlier(next_action(CleanUpRetry))
        };
        match self.state {
            State::Backoff => next_action(Retry)
                .or_earlier(key_read())
                .or_earlier(wait_end()),
            State::Held | State::Checking => at(self.give_up_at(), GiveUp)
                .or_earlier(next_action(RenewalDue))
                .or_earlier(key_read()),
            State::Renewing => at(self.give_up_at(), GiveUp),
            State::Releasing => {
                let ends_by = self.hold().and_then(|hold| hold.ends_by);
                at(ends_by, DeadlineReason::ReleaseReplyOverdue).or_earlier(clean_up())
            }
            // The lock is lost. Wait until the caller drops the guard. This wait has a deadline
            // only if the client is closing.
            State::Lost => next_action(AllTokensExpired),
            State::CleaningUp => clean_up(),
            State::Done => Deadline::Never,
            State::Queued => wait_end().or_earlier(next_action(Retry)),
            _ => wait_end(),
        }
    }

    // ---- outputs ----

    /// Returns the operation to execute now, if there is one. Each operation is returned once.
    #[inline]
    pub fn poll_op(&mut self) -> Option<LeaseOp> {
        let CurrentOp::Due(kind) = self.current_op else {
            return None;
        };
        // Advance the attempt counter only when the driver takes the operation. If the operation is
        // cancelled earlier, its attempt number stays free for the next attempt.
        self.attempt = self.attempt.max(kind.new_attempt().unwrap_or(0));
        if !matches!(kind, OpKind::Read { .. } | OpKind::Release) {
            self.all_tokens_expire_at = None;
        }
        self.current_op = CurrentOp::Dispatched(kind);
        if self.state == State::Ready {
            self.apply(Input::OperationDispatched, Tick::ZERO);
        }
        let seq = self.seq.wrapping_add(1);
        self.seq = seq;
        Some(LeaseOp { seq, kind })
    }

    /// Returns whether [`poll_event`](Lease::poll_event) has an event.
    pub fn has_events(&self) -> bool {
        self.next_event.is_some() || self.final_event.is_some()
    }

    /// Returns the next event. Call this until it returns `None`.
    pub fn poll_event(&mut self) -> Option<LeaseEvent> {
        self.next_event.take().or_else(|| self.final_event.take())
    }

    /// If the next event is [`LeaseEvent::Renewed`], takes that event and returns the time until
    /// which the lock is now valid.
    #[cfg(feature = "alloc")]
    pub(crate) fn take_renewed_event(&mut self) -> Option<Tick> {
        let Some(LeaseEvent::Renewed { valid_until }) = self.next_event else {
            return None;
        };
        self.next_event = None;
        Some(valid_until)
    }

    /// Returns an operation that was cancelled after the driver received it from `poll_op`.
    ///
    /// If no byte of the operation has been sent, do not send it, and call
    /// [`handle_unsent_op`](Lease::handle_unsent_op).
    pub fn poll_cancelled_op(&mut self) -> Option<LeaseOp> {
        self.cancelled_op.take()
    }

    // ---- requests ----

    /// Lets the request start trying to acquire the lock. Call this when the request becomes the
    /// first in this client's queue for the lock.
    pub fn start_attempts(&mut self, now: Tick) {
        self.forget_holder();
        self.mark_maybe_in_queue();
        self.apply(Input::ReachedFrontOfQueue, now);
    }

    /// Like [`start_attempts`](Lease::start_attempts), but the first attempt waits until `at`.
    #[cfg(feature = "alloc")]
    pub(crate) fn start_attempts_at(&mut self, now: Tick, at: Tick) {
        match self.state {
            State::Queued if now < at => self.next_action_at = Some(at),
            _ => self.start_attempts(now),
        }
    }

    /// Pauses the attempts until the next call of [`start_attempts`](Lease::start_attempts). Call
    /// this when another request in the same process has acquired the lock.
    #[cfg(feature = "alloc")]
    pub(crate) fn pause_attempts(&mut self, now: Tick) {
        self.apply(Input::OtherLocalRequestAcquired, now);
        if self.state == State::Queued {
            self.next_action_at = None;
        }
    }

    /// Renews the lease as soon as possible.
    pub fn renew_now(&mut self, now: Tick) {
        self.check_expiry(now);
        if matches!(self.state, State::Held | State::Checking) && self.exceeds_max_hold(now) {
            // Report the failure, because the caller may be waiting for the result.
            self.report(LeaseEvent::RenewalFailed(Failure::MaxHold));
        } else {
            self.apply(Input::RenewalDue, now);
        }
    }

    /// Renews the lease now if the next renewal is due soon: within 1/64 of the renewal interval.
    /// Returns whether this call has started a renewal.
    pub fn renew_early(&mut self, now: Tick) -> bool {
        let max_time_left = self.timing().renew_every().unwrap_or_default() / 64;
        let is_due_soon = matches!(self.deadline(), Deadline::At(at, DeadlineReason::RenewalDue) if at <= now + max_time_left);
        let renews = is_due_soon && self.state == State::Held && !self.exceeds_max_hold(now);
        if renews {
            self.apply(Input::RenewalDue, now);
        }
        renews
    }

    /// Releases the lock. From now on, [`is_held_at`](Lease::is_held_at) returns `false`.
    ///
    /// A request that does not have the lock yet ends with [`Failure::Cancelled`].
    pub fn release(&mut self, now: Tick) {
        if !self.state.is_held() {
            return self.release_without_lock(now);
        }
        self.check_expiry(now);
        self.apply(Input::Release, now);
    }

    #[cold]
    #[inline(never)]
    fn release_without_lock(&mut self, now: Tick) {
        match self.state {
            State::Releasing | State::CleaningUp | State::Done => {}
            State::Lost => self.apply(Input::Release, now),
            _ => {
                self.apply(Input::Drop, now);
                self.final_event = Some(LeaseEvent::Failed(Failure::Cancelled));
            }
        }
    }

    /// Stops renewing the lease. The server keeps the lock until the lease expires.
    pub fn abandon(&mut self, now: Tick) {
        self.check_expiry(now);
        self.apply(Input::Abandon, now);
    }

    /// Ends the lease because the caller has dropped the future or the guard.
    ///
    /// If the lock was granted, or may have been granted, this call releases it. If the lock was
    /// lost, this call deletes the holder's token from the store. Deleting the token at the time of
    /// the loss would be unsafe: the holder may keep working until it drops the guard.
    pub fn drop_guard(&mut self, now: Tick) {
        self.check_expiry(now);
        self.apply(Input::Drop, now);

        // The caller can no longer receive events.
        self.next_event = None;
        self.final_event = None;
    }

    /// Call this when the client closes. If the request is still waiting, it fails. If the request
    /// holds the lock, the lock is reported as lost.
    pub fn close(&mut self, now: Tick) {
        self.check_expiry(now);
        self.apply(Input::Close, now);
        if self.state == State::Lost && self.next_action_at.is_none() {
            // The client deletes the key of a lost lock only when the caller drops the guard. If
            // the caller leaks the guard, the client must still be able to close. So wait for the
            // guard to be dropped only until the key expires.
            self.all_tokens_expire_at = Some(now + self.timing().lease());
            self.next_action_at = self.all_tokens_expire_at;
        }
    }

    // ---- inputs ----

    /// Handles the outcome of operation `seq`. The outcome is ignored unless `seq` is the newest
    /// operation.
    // Most callers know the kind of outcome, so that only a few branches remain.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    pub fn handle_outcome(&mut self, now: Tick, seq: Seq, outcome: Outcome) {
        // Check the expiry first. A reply that arrived while the process was paused must not revive
        // an expired lock.
        self.check_expiry(now);
        let kind = match self.current_op {
            CurrentOp::Dispatched(kind) if self.seq == seq && outcome.is_possible_for(kind) => kind,
            _ => return,
        };
        self.current_op = CurrentOp::Idle;
        let input = self.outcome_to_input(now, kind, outcome);
        self.apply(input, now);
    }

    /// Handles an operation that was [cancelled](Lease::poll_cancelled_op) before its first byte
    /// was sent.
    pub fn handle_unsent_op(&mut self, now: Tick, kind: OpKind) {
        if let Some(attempt) = kind.new_attempt() {
            self.attempts_to_clean_up.remove(attempt);
            if self.state == State::CleaningUp {
                self.schedule_cleanup_or_finish(now);
            }
        }
    }

    /// Handles the loss of the connection. If an operation was sent but has not been answered, you
    /// must also call [`handle_outcome`](Lease::handle_outcome) for it.
    pub fn handle_connection_down(&mut self, now: Tick) {
        let lease = self.timing().lease();
        let validity = self.timing().validity();

        // With a fair lock, a waiter's token can stay on the server for twice `waiter_lease`. It
        // can spend one `waiter_lease` in the queue. When the waiter's turn comes, the store moves
        // the token to the lock's key, where it can spend another `waiter_lease`.
        let waiter_lease = self.waiting().and(self.waiter_lease());
        let longest_lease = lease.max(waiter_lease.unwrap_or_default() * 2);

        // Add `lease - validity` as an allowance for clock drift: the client's clock may run faster
        // than the server's. Add 1 ms, because the server rounds expiry times up.
        let expiry = now + (lease - validity) + longest_lease + Duration::from_millis(1);
        self.all_tokens_expire_at.get_or_insert(expiry);
    }

    /// Handles a failure to connect. The request fails if it is limited to a single attempt to
    /// acquire the lock, or if the failure is permanent.
    pub fn handle_connection_failed(&mut self, now: Tick, failure: Failure) {
        let is_final = self.is_single_attempt() || !failure.is_temporary();
        if self.note_connection_failure(failure) && is_final {
            self.apply(Input::FinalFailure, now);
        }
    }

    /// Remembers a failure to connect if it concerns this request. Returns whether it does.
    pub(crate) fn note_connection_failure(&mut self, failure: Failure) -> bool {
        // Only a request that is waiting for a connection can fail here. Held locks are not
        // affected, and neither are requests that are deleting their tokens. If an operation was
        // already sent, the driver reports that operation's failure with `handle_outcome`.
        let needs_connection = match self.state {
            State::Queued | State::Ready | State::Backoff => true,
            State::ReplacingOldToken | State::RenewingBeforeGrant => self.has_op(),
            _ => false,
        };
        if needs_connection {
            self.last_failure = Some(failure);
        }
        needs_connection
    }

    /// Does everything that is due at `now`. It does no harm to call this too early or twice.
    pub fn handle_timeout(&mut self, now: Tick) {
        loop {
            let reason = match self.deadline() {
                Deadline::At(at, reason) if at <= now => reason,
                _ => return,
            };
            let input = match reason {
                DeadlineReason::WaitTimeout => Input::WaitEnded,
                DeadlineReason::RenewalDue if self.exceeds_max_hold(now) => {
                    self.next_action_at = None;
                    continue;
                }
                DeadlineReason::RenewalDue => Input::RenewalDue,
                DeadlineReason::KeyReadDue => {
                    self.forget_holder();
                    Input::KeyChanged
                }
                DeadlineReason::GiveUp => Input::GiveUp,
                DeadlineReason::ReleaseReplyOverdue => Input::ReleaseReplyOverdue,
                DeadlineReason::AllTokensExpired => Input::NoTokensLeft,
                _ if self.state == State::Queued => Input::ReachedFrontOfQueue,
                _ => Input::RetryDue,
            };
            self.apply(input, now);
        }
    }
}

/// Converts a duration to whole milliseconds, saturating at `u32::MAX`.
fn millis(span: Duration) -> u32 {
    u32::try_from(span.as_millis()).unwrap_or(u32::MAX)
}
