//! The events that the table reports to callers and holders.

use alloc::boxed::Box;
use alloc::string::String;
use core::fmt;
use core::time::Duration;

use super::LeaseId;
use crate::error::Failure;
use crate::lease::Loss;
use crate::store::ErrorText;
use crate::time::Tick;

/// An event for the caller of a request or the holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockEvent {
    /// The lease that the event is about.
    pub id: LeaseId,
    /// What has happened.
    pub kind: EventKind,
}

/// What has happened to a request or a lock. [`LeaseEvent`](crate::lease::LeaseEvent) explains the
/// order of the events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The lock was acquired.
    Acquired {
        /// The end of the lock's validity. Without a renewal, the lock is reported as lost earlier,
        /// at the start of the stop window.
        valid_until: Tick,
        /// The fencing token, if one was requested.
        fence: Option<u64>,
    },
    /// Another client, or another request of this client, holds the lock.
    HeldByOther(Holder),
    /// The wait has timed out. The event contains the last known holder.
    TimedOut(Holder),
    /// The request failed.
    Failed(ErrorReport),
    /// The lease was renewed.
    Renewed {
        /// The end of the lock's validity. Without a renewal, the lock is reported as lost earlier,
        /// at the start of the stop window.
        valid_until: Tick,
    },
    /// A renewal failed, but the lock is still held. The client retries until a renewal succeeds or
    /// the lock is lost.
    RenewalFailed(ErrorReport),
    /// This client no longer holds the lock, because the key was deleted or contains a different
    /// token. A later `Lost` event reports the cause. If the cause is known at once, the table
    /// reports only `Lost`.
    NoLongerHeld,
    /// The lock was lost. Stop the work, and then call
    /// [`Driver::release`](crate::driver::Driver::release), or
    /// [`drop_guard`](super::LeaseTable::drop_guard) if you use the table directly. Until then, the
    /// lease stays in the table, and the client does not delete the key.
    Lost {
        /// Why the lock was lost, and by when the work has to stop.
        lost: Loss,
        /// The label of the client that holds the lock now, or that released it by force. `None` if
        /// the label is unknown.
        by: Option<Box<str>>,
    },
    /// The holder has released the lock.
    Released {
        /// Whether the server has confirmed the release. If `false`, the client retries the release
        /// until it succeeds or the key expires.
        confirmed: bool,
    },
    /// The holder has stopped renewing the lease. The lock stays taken until the lease expires.
    Abandoned,
}

/// What is known about the holder of a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The label of the holder, escaped. `None` if another program wrote the token, or if this user
    /// has no permission to read the token.
    pub label: Option<Box<str>>,
    /// The time until the holder's lease expires if it is not renewed. `None` if this time is not
    /// known, for example after a timeout.
    pub remaining: Option<Duration>,
    /// Whether the lock was already released, but stays taken until its
    /// [minimum hold time](crate::config::LeaseConfig::min_hold) ends. In this case, `label` is the
    /// label of the last holder.
    pub released_early: bool,
    /// Whether Redis has restarted since the waiter saw this holder, and may have lost its lock. The
    /// holder may have finished, but the waiter honours the lease until it ends.
    pub seen_before_restart: bool,
    pub(crate) lock: LockName,
}

/// The name of a holder's lock, for messages. It does not tell holders apart. The second box keeps
/// every event small.
#[derive(Clone, Debug, Default, Eq)]
#[expect(clippy::box_collection)]
pub(crate) struct LockName(pub(crate) Option<Box<String>>);

impl PartialEq for LockName {
    fn eq(&self, _: &LockName) -> bool {
        true
    }
}

/// The reason for a failure, with the error text of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ErrorReport {
    /// The reason.
    pub failure: Failure,
    /// The message of the server or the store.
    pub text: Option<ErrorText>,
}

impl ErrorReport {
    pub(crate) fn new(failure: Failure, text: ErrorText) -> ErrorReport {
        let text = text.non_empty();
        ErrorReport { failure, text }
    }
}

impl fmt::Display for ErrorReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.text {
            Some(text) => write!(f, "{} ({text})", self.failure),
            None => self.failure.fmt(f),
        }
    }
}

impl core::error::Error for ErrorReport {}

impl Holder {
    /// A holder about which nothing is known.
    pub const UNKNOWN: Holder = Holder {
        label: None,
        remaining: None,
        released_early: false,
        seen_before_restart: false,
        lock: LockName(None),
    };

    /// Creates a holder with this label.
    pub fn labelled(label: &str, remaining: Option<Duration>) -> Holder {
        Holder {
            label: Some(label.into()),
            remaining,
            ..Holder::UNKNOWN
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.label {
            Some(label) => f.write_str(label)?,
            None => f.write_str("an unknown holder")?,
        }
        match self.remaining {
            Some(remaining) if self.seen_before_restart => write!(
                f,
                " (unless it has finished: the server may have lost data in a restart, so waiters \
                 honour that lease for another {} s)",
                seconds(remaining)
            ),
            Some(remaining) if self.released_early => {
                write!(f, " (already released, free in {} s)", seconds(remaining))
            }
            None if self.released_early => f.write_str(" (already released, free soon)"),
            Some(remaining) => write!(f, " (lease expires in {} s)", seconds(remaining)),
            None => Ok(()),
        }
    }
}

/// Returns the duration in seconds. Rounds up, so that a fraction of a second is not shown as
/// "0 s".
pub(crate) fn seconds(left: Duration) -> u64 {
    if left.subsec_nanos() > 0 {
        left.as_secs().saturating_add(1)
    } else {
        left.as_secs()
    }
}
