//! The types that the `Lease` state machine uses to communicate with its driver: store operations,
//! their outcomes, and events.

use core::time::Duration;

use crate::error::Failure;
use crate::time::Tick;

/// The sequence number of an operation. The `Lease` state machine accepts only the outcome of its
/// newest operation, and ignores all others.
pub type Seq = u32;

/// An operation that the driver has to execute on the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseOp {
    /// The number of the operation. Pass it to [`handle_outcome`](super::Lease::handle_outcome)
    /// together with the outcome.
    pub seq: Seq,
    /// What the driver has to do.
    pub kind: OpKind,
}

/// The kind of an operation. A request can make several attempts to acquire its lock. Each attempt
/// has a number and its own token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind {
    /// If the key does not exist, writes the token of `attempt`. The key expires when the lease
    /// ends.
    Acquire {
        /// The number of this attempt. It determines which token the store writes.
        attempt: u32,
    },
    /// Replaces the token of an earlier attempt (`old`) with a new token, and restarts the lease.
    /// The client sends this operation if the earlier attempt acquired the lock, but the reply was
    /// lost.
    ReplaceOldToken {
        /// The attempt number of the new token.
        attempt: u32,
        /// The number of the attempt that wrote the old token.
        old: u32,
    },
    /// Renews a held lock, and replaces the token of attempt `old` with the token of `attempt`. See
    /// [`Lease::with_token_rotation`](super::Lease::with_token_rotation).
    RotateToken {
        /// The attempt number of the new token.
        attempt: u32,
        /// The number of the attempt that wrote the old token.
        old: u32,
    },
    /// Renews the lease if the key still contains the token of `attempt`.
    Renew {
        /// The number of the attempt that wrote the holder's token.
        attempt: u32,
    },
    /// Checks whether the key still has the token of `attempt`.
    Read {
        /// The attempt that wrote the holder's token.
        attempt: u32,
    },
    /// Deletes the key if it contains a token that this request has written. The store compares the
    /// key's value with each possible token, in the order given by
    /// [`attempts_to_clean_up`](super::Lease::attempts_to_clean_up).
    Release,
}

impl OpKind {
    /// Returns whether the operation asks for a lock that the request does not hold yet.
    pub fn requests_lock(self) -> bool {
        matches!(self, Self::Acquire { .. } | Self::ReplaceOldToken { .. })
    }

    /// If the operation writes a new token, returns the number of that attempt.
    pub(super) fn new_attempt(self) -> Option<u32> {
        match self {
            OpKind::Acquire { attempt }
            | OpKind::ReplaceOldToken { attempt, .. }
            | OpKind::RotateToken { attempt, .. } => Some(attempt),
            OpKind::Renew { .. } | OpKind::Read { .. } | OpKind::Release => None,
        }
    }
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The lock was acquired, or its lease was renewed.
    Granted {
        /// The time at which the first byte of the command was sent. Read the clock before sending.
        sent_at: Tick,
    },
    /// The operation was refused, because the key is taken or contains a different token than the
    /// operation expected.
    Refused {
        /// If the token belongs to this request, the number of the attempt that wrote it.
        /// Otherwise, `None`.
        own_attempt: Option<u32>,
        /// The time until the lease of the holder expires, if this is known.
        remaining: Option<Duration>,
        /// Whether the store will send a notification when the key changes. When the notification
        /// arrives, call [`handle_key_changed`](super::Lease::handle_key_changed).
        will_notify: bool,
    },
    /// The key was read, and it still contains the holder's token.
    StillHeld,
    /// The key does not exist.
    Gone,
    /// The store has executed [`OpKind::Release`].
    Released {
        /// Whether this request still held the lock at the time of the release. `true` if the key
        /// contained one of the holder's tokens.
        /// [`AttemptsToCleanUp::holder_token_attempts`](super::AttemptsToCleanUp::holder_token_attempts)
        /// identifies these tokens.
        was_held: bool,
    },
    /// The store returned an error.
    Failed {
        /// The error.
        failure: Failure,
        /// Whether the operation may have been executed despite the error, for example by a script
        /// that failed halfway.
        maybe_executed: bool,
    },
    /// The store has not replied, and no reply will arrive.
    Unanswered {
        /// Whether the store may have executed the operation. `true` if any part of the command was
        /// sent.
        maybe_executed: bool,
        /// The reason.
        failure: Failure,
    },
}

impl Outcome {
    /// Returns whether an operation of this kind can have this outcome. The lease ignores an
    /// impossible outcome.
    pub(super) fn is_possible_for(&self, kind: OpKind) -> bool {
        match self {
            Outcome::Granted { .. } => !matches!(kind, OpKind::Release | OpKind::Read { .. }),
            Outcome::Refused { .. } | Outcome::Gone => kind != OpKind::Release,
            Outcome::StillHeld => matches!(kind, OpKind::Read { .. }),
            Outcome::Released { .. } => kind == OpKind::Release,
            Outcome::Failed { .. } | Outcome::Unanswered { .. } => true,
        }
    }
}

/// An event that the `Lease` state machine reports to the caller that requested the lock.
///
/// A request ends with exactly one of `Acquired`, `HeldByOther`, `TimedOut` and `Failed`. An
/// acquired lock ends with exactly one of `Lost`, `Released` and `Abandoned`. Once the future or
/// the guard has been dropped, no more events are reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEvent {
    /// The lock was acquired.
    Acquired {
        /// The end of the lock's validity. Without a renewal, the lock is reported as lost earlier,
        /// at the start of the stop window.
        valid_until: Tick,
    },
    /// Another client holds the lock.
    HeldByOther {
        /// The time until the holder's lease expires, if known.
        remaining: Option<Duration>,
    },
    /// The wait has timed out, and another client still holds the lock.
    TimedOut,
    /// The request failed.
    Failed(Failure),
    /// The lease was renewed.
    Renewed {
        /// The end of the lock's validity. Without a renewal, the lock is reported as lost earlier,
        /// at the start of the stop window.
        valid_until: Tick,
    },
    /// A renewal failed, but the lock is still held. The client retries until a renewal succeeds or
    /// the lock is lost.
    RenewalFailed(Failure),
    /// The lock is no longer held, because its key was deleted or has another token. The event
    /// `Lost` follows and reports the cause.
    NoLongerHeld,
    /// The lock was lost.
    Lost(Loss),
    /// The holder has released the lock.
    Released {
        /// Whether the server has confirmed the release. If not, the client keeps trying until the
        /// key has expired.
        confirmed: bool,
    },
    /// The holder has stopped renewing the lease. The server keeps the lock until the lease
    /// expires.
    Abandoned,
}

/// The loss of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    /// Why the lock was lost.
    pub cause: Cause,
    /// The time by which the work under the lock must have stopped. Until then, no other client can
    /// acquire the lock, unless somebody deletes the lock's key.
    pub stop_by: Tick,
}

impl core::fmt::Display for Loss {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "the lock was lost: {}", self.cause)
    }
}

impl core::error::Error for Loss {}

/// What has happened to the key of a lock that was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyLoss {
    /// The key does not exist.
    Gone,
    /// The key exists, but no longer contains the holder's token.
    Replaced,
}

/// Why a lock was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// No renewal was confirmed in time.
    Expired {
        /// How late this process noticed the loss. A long delay usually means that the process was
        /// paused.
        late_by: Duration,
    },
    /// The lease can no longer be renewed, because it must end within
    /// [`max_hold`](crate::config::LeaseConfig::max_hold). This is reported before `max_hold` has
    /// passed, so that the work has time to stop.
    MaxHold,
    /// Another client has the lock.
    Replaced,
    /// The key was deleted, evicted or flushed. The server does not report which of these has
    /// happened. For a session lock: its session has ended.
    Gone,
    /// Somebody has released the lock by force.
    Forced,
    /// The client was closed while the guard still existed.
    Closed,
    /// The work has used all of its [time limit](super::Lease::set_time_limit).
    TimeLimit,
    /// The clock of the client has wrapped or gone back, so the rest of the lease is unknown.
    ClockWentBack,
}

impl core::fmt::Display for Cause {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            Cause::Expired { late_by } if *late_by < Duration::from_millis(50) => {
                f.write_str("no renewal was confirmed in time")
            }
            Cause::Expired { late_by } => write!(
                f,
                "no renewal was confirmed in time, and this process noticed it {late_by:?} late; \
                 it may have been paused"
            ),
            Cause::MaxHold => {
                f.write_str("its lease is about to end, because max_hold allows no further renewal")
            }
            Cause::TimeLimit => f.write_str("the work has reached its time limit"),
            Cause::ClockWentBack => f.write_str("the clock of this client went back"),
            Cause::Replaced => f.write_str("another client holds it"),
            Cause::Gone => f.write_str(
                "its key was deleted, evicted or flushed on the server, or its database session \
                 has ended",
            ),
            Cause::Forced => f.write_str("it was released by force"),
            Cause::Closed => f.write_str("the client was closed, or its runtime has ended"),
        }
    }
}
