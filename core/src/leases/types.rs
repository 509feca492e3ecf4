//! What the table receives and returns: requests for locks, their options, and operations for a
//! store.

use alloc::string::String;
use core::fmt;
use core::time::Duration;

use crate::config::{Sharing, Timing, Wait};
use crate::lease::{OpKind, Seq};
use crate::replicas::Replicas;

/// Identifies a lease in the table. An id is never used for another lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseId {
    pub(super) index: u32,
    pub(super) generation: u32,
}

impl LeaseId {
    /// Returns the index of the lease in the table. Indexes are small, and are reused after a lease
    /// has ended.
    pub fn index(self) -> usize {
        self.index as usize
    }

    /// Returns the id as a number.
    pub fn to_bits(self) -> u64 {
        u64::from(self.generation) << 32 | u64::from(self.index)
    }

    /// Converts the result of [`to_bits`](LeaseId::to_bits) back into an id.
    pub fn from_bits(bits: u64) -> LeaseId {
        LeaseId {
            index: bits as u32,
            generation: (bits >> 32) as u32,
        }
    }
}

/// A request for a lock.
#[derive(Clone, Copy)]
pub struct LeaseRequest<'a> {
    /// The name of the lock: 1 to 1,024 bytes. All byte values are allowed.
    pub name: &'a [u8],
    /// The validated timing settings.
    pub timing: Timing,
    /// How long to wait if the lock is taken.
    pub wait: Wait,
    /// The options of the lock.
    pub options: Options,
    /// 16 random bytes for the tokens. Draw new bytes from the operating system for every request.
    /// Anybody who knows these bytes can release the lock.
    pub secret: [u8; 16],
    /// The time of the request, as Unix time in milliseconds. It is only for display.
    pub requested_at_ms: u64,
}

/// The options of a lock. Default: none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// If set, the lock is granted with a [fencing token](crate::fence) that is greater than this
    /// number.
    pub fence_above: Option<u64>,
    /// If set, the lock is fair: it is granted in the order of the requests. After each attempt, a
    /// waiter keeps its place in the queue for this duration.
    pub fair_waiter_lease: Option<Duration>,
    /// The maximum number of waiters in the queue, including the new request. If the queue is full,
    /// the request fails with [`Failure::QueueFull`](crate::error::Failure::QueueFull).
    ///
    /// The limit applies to the waiters within this process. A [fair](Options::fair_waiter_lease)
    /// or shared lock also has a queue in the store, where each process counts as one waiter. The
    /// limit applies to that queue too.
    ///
    /// Until the lock is known to be taken, as many more requests can be pending as it can have
    /// holders. This does not apply to [`Sharing::Unlimited`].
    pub max_waiters: Option<u32>,
    /// If set, [replicas](crate::replicas) have to confirm each grant and renewal.
    pub replicas: Option<Replicas>,
    /// How many clients can hold the lock at the same time. A shared lock is always
    /// [fair](Options::fair_waiter_lease): requests get it in the order in which they were made.
    pub sharing: Sharing,
    /// Whether every renewal [writes a new token](crate::lease::Lease::with_token_rotation). Each
    /// new token needs random bytes, which you pass to
    /// [`LeaseTable::provide_random_bytes`](super::LeaseTable::provide_random_bytes).
    pub rotate_token: bool,
}

impl Options {
    /// The options of a plain lock: every option is turned off.
    pub const NONE: Options = Options {
        fence_above: None,
        fair_waiter_lease: None,
        max_waiters: None,
        replicas: None,
        sharing: Sharing::Exclusive,
        rotate_token: false,
    };
}

/// An operation for the store to execute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Op {
    /// The lease that the operation belongs to.
    pub id: LeaseId,
    /// The number of the operation. Pass it to
    /// [`handle_outcome`](super::LeaseTable::handle_outcome) together with the outcome.
    pub seq: Seq,
    /// What the store has to do.
    pub kind: OpKind,
    /// Whether the store has to return a [fencing token](crate::fence) with a grant.
    pub fenced: bool,
    /// Whether the lock is granted in the order of the requests.
    pub fair: bool,
    /// Whether several clients can hold the lock at the same time.
    pub shared: bool,
    /// How many replicas have to confirm the operation. Applies only to writes.
    pub replicas: Option<Replicas>,
    /// Whether this release has to [keep the lock taken](crate::store::AfterRelease::KeepLocked)
    /// until its minimum hold time ends.
    pub keep_locked: bool,
    /// Whether the request waits at the store if the lock is taken. Of the waiters of one process,
    /// only the first does.
    pub waits: bool,
    /// Whether the lock may have been lost. This is the case after a notification or a reconnect,
    /// until the client has checked the key. For an attempt: whether a restart of Redis may have
    /// lost the lock of another holder.
    pub may_be_lost: bool,
}

impl fmt::Debug for LeaseRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseRequest")
            .field("name", &String::from_utf8_lossy(self.name))
            .field("timing", &self.timing)
            .field("wait", &self.wait)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}
