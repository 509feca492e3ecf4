//! How a request waits: how long, and when it makes its next attempt.

use core::time::Duration;

use super::{CurrentOp, Lease, LeaseEvent, LeasePhase, OpKind};
use crate::config::Wait;
use crate::error::{Failure, ServerError};
use crate::time::{Tick, micros};

/// The longest delay before the second attempt. This limit doubles with each attempt, up to
/// `MAX_BACKOFF`. The actual delay is random.
const INITIAL_BACKOFF_LIMIT: Duration = Duration::from_millis(20);
/// The longest delay between two attempts of a waiter that gets no notifications.
pub(super) const MAX_BACKOFF: Duration = Duration::from_millis(400);
/// The shortest delay between two attempts.
pub(super) const MIN_BACKOFF: Duration = Duration::from_millis(2);
/// The further delay after a proxy has lost a reply, doubled for each unanswered attempt.
///
/// A request has only a few such attempts, and a proxy whose server is down fails each one at once.
const UPSTREAM_BACKOFF: Duration = Duration::from_millis(250);
/// The last attempt is scheduled at least this long before the wait ends, so that its reply can
/// arrive in time.
const MIN_TIME_FOR_LAST_ATTEMPT: Duration = Duration::from_millis(5);
/// When this process releases a lock, its next waiter expects a reply from the server within this
/// time.
///
/// A waiter can reach its deadline before the server replies. If the deadline is at most this long
/// after the release, the waiter reports `TimedOut`, as if the lock were still taken. If the
/// deadline is later, the waiter reports `Failure::NoReply`.
const REPLY_TIMEOUT_AFTER_LOCAL_RELEASE: Duration = Duration::from_millis(100);

/// The time limit of a request that has not acquired the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TimeLimit {
    /// The request makes only one attempt. The value is the deadline for the reply.
    SingleAttempt(Tick),
    /// The request waits until `end`. Its last attempt is due shortly before `end`, so that the
    /// reply can arrive in time. That attempt is never due before `midpoint`, the middle of the
    /// wait.
    Wait { midpoint: Tick, end: Tick },
    /// The request has no time limit.
    NoLimit,
}

/// The state of a request that has not acquired the lock yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiting {
    time_limit: TimeLimit,
    pub(super) holder: KnownHolder,
    /// The last time at which this process held the lock. `None` if the process never held the
    /// lock, or has seen another holder since.
    pub(super) last_held_at: Option<Tick>,
    /// The round-trip time of the last command, in microseconds, at most `u32::MAX`.
    round_trip_us: u32,
    /// The number of failed attempts. `None` if the request is about to time out. In that case, the
    /// request schedules no more attempts, but it still tries again if the key changes.
    failed_attempts: Option<u8>,
}

/// What the last reply said about the holder.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KnownHolder {
    /// The end of the holder's lease.
    pub(super) valid_until: Option<Tick>,
    pub(super) change_detection: ChangeDetection,
}

/// How a request learns that the key has changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ChangeDetection {
    /// The store sends no notification. The request notices a change of the key only when it next
    /// tries to acquire the lock.
    #[default]
    Polling,
    /// The store sends a notification.
    Notification,
    /// The request expects a notification, but will also try again long before the holder's lease
    /// ends. If that attempt finds the lock free and no notification has arrived, the client knows
    /// that it has missed a notification.
    NotificationAndEarlyPoll,
}

impl Waiting {
    pub(super) fn new(now: Tick, wait: Wait, single_attempt_timeout: Duration) -> Waiting {
        Waiting {
            time_limit: match wait {
                Wait::Forever => TimeLimit::NoLimit,
                Wait::For(wait) if micros(wait) > 0 => TimeLimit::Wait {
                    midpoint: now + wait / 2,
                    end: now + wait,
                },
                Wait::For(_) | Wait::Now => TimeLimit::SingleAttempt(now + single_attempt_timeout),
            },
            holder: KnownHolder::default(),
            last_held_at: None,
            round_trip_us: 0,
            failed_attempts: Some(0),
        }
    }

    pub(super) fn is_single_attempt(&self) -> bool {
        matches!(self.time_limit, TimeLimit::SingleAttempt(_))
    }

    pub(super) fn end(&self) -> Option<Tick> {
        match self.time_limit {
            TimeLimit::SingleAttempt(end) | TimeLimit::Wait { end, .. } => Some(end),
            TimeLimit::NoLimit => None,
        }
    }

    /// Returns the time for the last attempt: just early enough for the reply to arrive before the
    /// wait ends. Returns `Tick::MAX` if the wait has no limit.
    fn last_attempt_at(&self) -> Tick {
        match self.time_limit {
            TimeLimit::SingleAttempt(_) | TimeLimit::NoLimit => Tick::MAX,
            TimeLimit::Wait { midpoint, end } => {
                (end - MIN_TIME_FOR_LAST_ATTEMPT.max(self.round_trip_time() * 4)).max(midpoint)
            }
        }
    }

    fn round_trip_time(&self) -> Duration {
        Duration::from_micros(u64::from(self.round_trip_us))
    }
}

impl Lease {
    pub(super) fn waiting(&self) -> Option<&Waiting> {
        match &self.phase {
            LeasePhase::Waiting(wait) => Some(wait),
            LeasePhase::Granted(_) => None,
        }
    }

    /// Returns when the request gives up, if it is still waiting. It is `Tick::MAX` for a request
    /// without a limit.
    #[cfg(feature = "alloc")]
    pub(crate) fn wait_end(&self) -> Option<Tick> {
        if !self.is_waiting() {
            return None;
        }
        let wait = self.waiting()?;
        Some(wait.end().unwrap_or(Tick::MAX))
    }

    /// Returns the end of the wait, even if the request has ended before it. Returns `None` after a
    /// grant, and for a single attempt.
    #[cfg(feature = "alloc")]
    pub(crate) fn planned_wait_end(&self) -> Option<Tick> {
        let wait = self.waiting().filter(|wait| !wait.is_single_attempt())?;
        Some(wait.end().unwrap_or(Tick::MAX))
    }

    /// Returns whether this request holds the lock, or was refused and has had no sign of a change.
    #[cfg(feature = "alloc")]
    pub(crate) fn knows_lock_is_taken(&self, now: Tick) -> bool {
        let Some(wait) = self.waiting() else {
            return self.state.is_held();
        };
        match self.last_failure {
            None => self.state == super::State::Backoff || wait.holder.valid_until > Some(now),
            Some(failure) => matches!(failure, Failure::QueueFull),
        }
    }

    /// If the time limit is up at `now`, moves it to `until`. This is for a request whose command
    /// the store has postponed: it is neither refused nor failed, so it waits for an answer. A
    /// request that backs off has had its answer, so it keeps its limit.
    #[cfg(feature = "alloc")]
    pub(crate) fn extend_wait(&mut self, now: Tick, until: Tick) {
        if let LeasePhase::Waiting(wait) = &mut self.phase
            && let TimeLimit::SingleAttempt(end) | TimeLimit::Wait { end, .. } =
                &mut wait.time_limit
            && *end <= now
            && self.state != super::State::Backoff
        {
            *end = until;
        }
    }

    /// Tells this request what another request in the same process has learned about the lock. This
    /// matters when the wait runs out. If this request knows by then that the lock is taken, it
    /// reports a timeout. Otherwise, it reports an error.
    ///
    /// `failure` is the last failure of the other request, or `None` if that request knows who
    /// holds the lock. `released_at` is the time at which the other request released the lock, or
    /// `None` if it was not the holder.
    #[cfg(feature = "alloc")]
    pub(crate) fn inherit_last_known_status(
        &mut self,
        failure: Option<Failure>,
        released_at: Option<Tick>,
    ) {
        if let LeasePhase::Waiting(wait) = &mut self.phase {
            self.last_failure = failure;
            wait.last_held_at = released_at;
        }
    }

    /// Records the round-trip time of the last command. The longer the round trip, the earlier the
    /// request makes its last attempt.
    pub fn record_round_trip_time(&mut self, trip: Duration) {
        if let LeasePhase::Waiting(wait) = &mut self.phase {
            wait.round_trip_us = u32::try_from(micros(trip)).unwrap_or(u32::MAX);
        }
    }

    /// Discards what the last reply said about the lock's holder. Call this when the key may have
    /// changed since that reply.
    pub(super) fn forget_holder(&mut self) {
        if let LeasePhase::Waiting(wait) = &mut self.phase {
            wait.holder = KnownHolder::default();
        }
    }

    pub(super) fn make_attempt(&mut self, now: Tick) {
        let attempt = self.attempt + 1;
        self.next_action_at = None;
        self.watch.mark_read_started(now);
        if let LeasePhase::Waiting(wait) = &mut self.phase {
            let failed_attempts = wait.failed_attempts.unwrap_or(0);
            wait.failed_attempts = (now < wait.last_attempt_at()).then_some(failed_attempts);
        }
        self.current_op = CurrentOp::Due(OpKind::Acquire { attempt });
    }

    /// Schedules the next attempt.
    pub(super) fn schedule_attempt(&mut self, now: Tick) {
        let waiter_lease = self.waiter_lease();
        let LeasePhase::Waiting(wait) = &mut self.phase else {
            return;
        };
        // After the last attempt, no timer starts another one.
        let Some(failed_attempts) = wait.failed_attempts else {
            return;
        };
        wait.failed_attempts = Some(failed_attempts.saturating_add(1));

        // Without notifications, the waiter polls with a growing delay. With them, it polls only in
        // case one is lost (rule S9).
        let holder = wait.holder;
        let max_delay = match holder.change_detection {
            ChangeDetection::Polling => {
                (INITIAL_BACKOFF_LIMIT * (1 << failed_attempts.min(5))).min(MAX_BACKOFF)
            }
            _ => Duration::from_millis(u64::from(self.settings.max_poll_interval_ms)),
        };
        let mut next_attempt_at = now + self.rng.duration_up_to(max_delay).max(MIN_BACKOFF);

        // A proxy whose server is down fails each attempt at once. That would soon use up the few
        // unanswered attempts that a request may have.
        if matches!(
            self.last_failure,
            Some(Failure::Server(ServerError::UpstreamFailure))
        ) {
            let unanswered = self.attempts_to_clean_up.as_slice().len();
            next_attempt_at = next_attempt_at + UPSTREAM_BACKOFF * (1 << unanswered);
        }

        if let Some(end) = holder.valid_until {
            // Try again when the holder's lease ends. A short random delay keeps the waiters from
            // all trying at the same moment.
            let jitter = self.rng.duration_up_to(MIN_BACKOFF);
            next_attempt_at = next_attempt_at.min(end + jitter + MIN_BACKOFF);
        }

        if let Some(lease) = waiter_lease {
            // After each attempt, the store keeps the waiter's place in the queue for
            // `waiter_lease`. Make at least three attempts in that time, so that the waiter keeps
            // its place even if two of them fail.
            next_attempt_at =
                next_attempt_at.min(now + lease / 3 - self.rng.duration_up_to(lease / 12));
        }

        // The reply to the last attempt must arrive before the wait ends (rule S9). The time must
        // also be in the future, or `handle_timeout` would find it due at once.
        let next_attempt_at = next_attempt_at
            .min(wait.last_attempt_at())
            .max(now + Duration::from_micros(1));
        self.next_action_at = Some(next_attempt_at);

        // The next attempt may find the lock free although no notification has arrived. If the
        // holder's lease is far from its end, this shows that the client has missed a notification.
        // Near the end of the lease, the key may simply have expired.
        let time_to_arrival = (next_attempt_at + wait.round_trip_time()).saturating_since(now);
        let end = holder.valid_until.unwrap_or(Tick::MAX);
        if holder.change_detection == ChangeDetection::Notification
            && time_to_arrival < end.saturating_since(now) / 2
        {
            wait.holder.change_detection = ChangeDetection::NotificationAndEarlyPoll;
        }
    }

    /// Ends the wait. Reports a timeout if the lock is known to be taken. Otherwise, reports the
    /// last error.
    pub(super) fn end_wait_at_deadline(&mut self, now: Tick) {
        let last_held_at = self.waiting().and_then(|wait| wait.last_held_at);
        let is_reply_overdue =
            last_held_at.is_some_and(|at| now > at + REPLY_TIMEOUT_AFTER_LOCAL_RELEASE);
        if is_reply_overdue && self.attempts_to_clean_up.contains(self.attempt) {
            // This process was the last known holder of the lock, and the current attempt has
            // received no reply. The client does not know whether the lock is taken, so report an
            // error instead of a timeout.
            self.last_failure.get_or_insert(Failure::NoReply);
        }
        match self.last_failure {
            None if !self.is_single_attempt() => self.end_with_event(LeaseEvent::TimedOut),
            _ => self.end_with_last_failure(),
        }
    }
}
