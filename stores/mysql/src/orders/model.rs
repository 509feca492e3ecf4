//! What the clients believe, judging by the replies that they have got.

use std::time::Duration;

use tenure_core::config::Sharing;

/// The lease of each holder and waiter, and how long a result is kept.
pub(super) const LEASE: Duration = Duration::from_secs(30);
pub(super) const LEASE_US: i64 = LEASE.as_micros() as i64;

/// The position of a request in [`Model::requests`].
pub(super) type Id = usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Name {
    Main,
    /// Only batches use this lock, together with the main one.
    Other,
}

impl Name {
    pub(super) fn key(self) -> &'static [u8] {
        match self {
            Name::Main => b"main",
            Name::Other => b"other",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    /// Exclusive, without a queue.
    Plain,
    /// Exclusive and fair.
    Writer,
    /// A permit of a semaphore with this limit.
    Permit(u32),
    Reader,
}

impl Kind {
    pub(super) fn sharing(self) -> Sharing {
        match self {
            Kind::Plain | Kind::Writer => Sharing::Exclusive,
            Kind::Permit(limit) => Sharing::Limited(limit),
            Kind::Reader => Sharing::Unlimited,
        }
    }

    pub(super) fn is_shared(self) -> bool {
        self.sharing().is_shared()
    }
}

/// What a new request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Terms {
    pub(super) name: Name,
    pub(super) kind: Kind,
    pub(super) waits: bool,
    /// How long it has waited before its first attempt. That puts it ahead of other waiters.
    pub(super) waited_us: i64,
    pub(super) max_waiters: Option<u32>,
}

impl Terms {
    pub(super) fn new(name: Name, kind: Kind) -> Terms {
        Terms {
            name,
            kind,
            waits: kind != Kind::Plain,
            waited_us: 0,
            max_waiters: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    Waits,
    Holds,
    /// Released, but kept taken until the end of its minimum hold time.
    KeptLocked,
    /// A renewal was refused. The request has yet to clean up.
    Lost,
    Gone,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Request {
    pub(super) terms: Terms,
    pub(super) phase: Phase,
    /// The random part of its tokens.
    pub(super) secret: [u8; 16],
    /// The number of its current token.
    pub(super) attempt: u32,
    pub(super) came_us: i64,
    /// When its lease or its place in the queue ends, counted from the send (rule S1).
    pub(super) until_us: i64,
    /// The fence of its grant.
    pub(super) fence: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Model {
    pub(super) requests: Vec<Request>,
    pub(super) uses_fences: bool,
    /// After a forced release, holders of the main lock can be wrong until they renew.
    pub(super) was_forced: bool,
    /// Whether a status has called the main lock free, although it had a holder before.
    pub(super) was_called_free: bool,
    /// When the result that the store has confirmed for the main lock expires.
    pub(super) result_until_us: i64,
    /// When a new holder has found no result, and so has begun the work.
    pub(super) work_began_us: Option<i64>,
    pub(super) was_result_forgotten: bool,
    /// The first rule that was broken.
    pub(super) violation: Option<&'static str>,
}

impl Model {
    pub(super) fn add(&mut self, terms: Terms, now_us: i64) -> Id {
        let id = self.requests.len();
        self.requests.push(Request {
            terms,
            phase: Phase::Waits,
            secret: [id as u8; 16],
            attempt: 1,
            came_us: now_us - terms.waited_us,
            until_us: now_us + LEASE_US,
            fence: None,
        });
        id
    }

    /// Returns the requests in this phase, the oldest first. Their leases may have ended.
    pub(super) fn in_phase(&self, name: Name, phase: Phase) -> Vec<Id> {
        let mut ids = Vec::from_iter(0..self.requests.len());
        ids.retain(|id| self.requests[*id].terms.name == name && self.requests[*id].phase == phase);
        ids.sort_by_key(|id| self.requests[*id].came_us);
        ids
    }

    /// Like [`in_phase`](Model::in_phase), without those whose leases have ended.
    pub(super) fn live(&self, name: Name, phase: Phase, now_us: i64) -> Vec<Id> {
        let mut ids = self.in_phase(name, phase);
        ids.retain(|id| self.requests[*id].until_us > now_us);
        ids
    }

    /// Returns whether a lock has no more holders than any of them allows (rule S20).
    pub(super) fn is_within_limit(&self, name: Name, now_us: i64) -> bool {
        let holders = [Phase::Holds, Phase::KeptLocked].map(|it| self.live(name, it, now_us));
        let holders = holders.concat();
        let limit = |id: &Id| self.requests[*id].terms.kind.sharing().max_holders();
        holders.iter().all(|id| holders.len() <= limit(id) as usize)
    }

    /// Returns the fence that a grant must exceed (rule S14). Shares can have the same one.
    pub(super) fn fence_to_exceed(&self, terms: Terms) -> Option<u64> {
        let excludes = |other: &&Request| {
            other.terms.name == terms.name
                && !(other.terms.kind.is_shared() && terms.kind.is_shared())
        };
        let earlier = self.requests.iter().filter(excludes);
        earlier.filter_map(|request| request.fence).max()
    }

    pub(super) fn may_have_been_forced(&self, name: Name) -> bool {
        self.was_forced && name == Name::Main
    }

    pub(super) fn report(&mut self, violation: &'static str) {
        self.violation.get_or_insert(violation);
    }
}
