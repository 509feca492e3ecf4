//! What a session can do, and which of that is possible in a state.

use super::model::{Id, Kind, LEASE_US, Model, Name, Phase, Terms};

/// One command of a batch.
#[derive(Clone, Copy, Debug)]
pub(super) enum Op {
    /// The first attempt of a new request.
    Arrive(Terms),
    /// Another attempt of a waiter.
    Attempt(Id),
    /// The same, after an attempt without a reply.
    Retry(Id),
    Renew(Id),
    /// A renewal that replaces the token.
    Rotate(Id),
    /// Releases a lock, or leaves its queue.
    Release(Id),
    /// A release that adds the client's next request to the queue.
    ReleaseAndQueue(Id),
    /// A release before the end of the minimum hold time.
    KeepLocked(Id),
}

impl Op {
    fn request(self) -> Option<Id> {
        match self {
            Op::Arrive(_) => None,
            Op::Attempt(id)
            | Op::Retry(id)
            | Op::Renew(id)
            | Op::Rotate(id)
            | Op::Release(id)
            | Op::ReleaseAndQueue(id)
            | Op::KeepLocked(id) => Some(id),
        }
    }
}

/// Actions without a request concern the main lock.
#[derive(Clone, Debug)]
pub(super) enum Action {
    Batch(Vec<Op>),
    /// Renews shares, and does not ask again about a lost one. That second message would repair
    /// the expiry of the lock, and so hide what the first one has done.
    RenewAndGiveUp([Id; 2]),
    KeepPlace(Id),
    /// The second message of an earlier batch.
    Admit,
    /// Removes this holder, or all.
    ForceRelease(Option<Id>),
    Status,
    StoreResult(Id),
    ForgetResult,
    /// Tries to acquire the lock, and then looks for a result.
    BeginOnce,
    Sweep,
    /// A little more than half a lease passes.
    PassTime,
}

impl Action {
    /// Returns whether this is a batch in which each command is of a kind.
    pub(super) fn is_only(&self, is_kind: fn(&Op) -> bool) -> bool {
        matches!(self, Action::Batch(ops) if ops.iter().all(is_kind))
    }

    pub(super) fn concerns_results(&self) -> bool {
        matches!(
            self,
            Action::StoreResult(_) | Action::ForgetResult | Action::BeginOnce | Action::Sweep
        )
    }

    /// A request has one command in flight at a time, so such actions form no pair.
    pub(super) fn shares_a_request_with(&self, other: &Action) -> bool {
        let others = other.requests();
        self.requests().iter().any(|id| others.contains(id))
    }

    fn requests(&self) -> Vec<Id> {
        match self {
            Action::Batch(ops) => ops.iter().filter_map(|op| op.request()).collect(),
            Action::RenewAndGiveUp(ids) => ids.to_vec(),
            Action::KeepPlace(id) | Action::StoreResult(id) => vec![*id],
            _ => Vec::new(),
        }
    }
}

impl From<Op> for Action {
    fn from(op: Op) -> Action {
        Action::Batch(vec![op])
    }
}

/// Returns the actions to try in a state. Requests whose leases have ended act too, because their
/// messages may have stalled.
pub(super) fn possible(model: &Model) -> Vec<Action> {
    let mut actions = vec![
        Action::Admit,
        Action::ForceRelease(None),
        Action::Status,
        Action::Sweep,
        Action::PassTime,
    ];
    actions.extend(of_new_requests(model));
    actions.extend(of_waiters(model));
    actions.extend(of_holders(model));
    actions.extend(with_two_names(model));
    actions
}

/// Returns the terms of one more request that shares the main lock as the earlier ones do.
fn new_share(model: &Model) -> Terms {
    let mut kinds = model.requests.iter().map(|request| request.terms.kind);
    let kind = kinds.find(|kind| kind.is_shared());
    Terms::new(Name::Main, kind.unwrap_or(Kind::Permit(2)))
}

fn of_new_requests(model: &Model) -> Vec<Action> {
    let share = new_share(model);
    let writer = Terms::new(Name::Main, Kind::Writer);
    // With a limit on the waiters, an attempt locks the row even to join the queue.
    let counted = Terms {
        max_waiters: Some(5),
        ..share
    };
    let mut all_terms = vec![Terms::new(Name::Main, Kind::Plain), counted];

    // They are older than all waiters, or come right behind the first one.
    let waiters = model.in_phase(Name::Main, Phase::Waits);
    let mut waits_us = vec![10 * LEASE_US];
    if let [first, .., last] = waiters[..] {
        waits_us.push(model.requests[last].came_us - model.requests[first].came_us);
    } else if !waiters.is_empty() {
        waits_us.push(0);
    }
    for waited_us in waits_us {
        all_terms.extend([share, writer].map(|terms| Terms { waited_us, ..terms }));
    }

    let only_try = Op::Arrive(Terms {
        waits: false,
        ..share
    });
    let mut actions = vec![Action::Batch(vec![only_try; 2])];
    actions.extend(all_terms.into_iter().map(|terms| Op::Arrive(terms).into()));
    actions
}

fn of_waiters(model: &Model) -> Vec<Action> {
    let waiters = model.in_phase(Name::Main, Phase::Waits);
    let mut actions = Vec::new();
    if let Some(&first) = waiters.first() {
        actions.push(Action::KeepPlace(first));
        actions.extend([Op::Retry(first), Op::Release(first)].map(Action::from));
    }
    if let Some(&second) = waiters.get(1) {
        actions.push(Op::Attempt(second).into());
    }
    actions
}

fn of_holders(model: &Model) -> Vec<Action> {
    let holders = model.in_phase(Name::Main, Phase::Holds);
    let Some(&first) = holders.first() else {
        return Vec::new();
    };

    let ops = [Op::Renew(first), Op::Rotate(first), Op::Release(first)];
    let mut actions = Vec::from(ops.map(Action::from));
    match model.requests[first].terms.kind {
        Kind::Plain => actions.extend([
            Op::KeepLocked(first).into(),
            Action::StoreResult(first),
            Action::ForgetResult,
            Action::BeginOnce,
        ]),
        Kind::Writer => actions.push(Op::ReleaseAndQueue(first).into()),
        Kind::Permit(_) | Kind::Reader => actions.extend([
            Op::ReleaseAndQueue(first).into(),
            Action::ForceRelease(Some(first)),
        ]),
    }
    if let Some(&second) = holders.get(1) {
        actions.push(Action::Batch(vec![Op::Release(first), Op::Release(second)]));
        actions.push(Action::Batch(vec![Op::Release(second), Op::Renew(first)]));
        actions.push(Op::Release(second).into());
    }
    actions
}

/// Some of these batches name the main lock first, and some last.
fn with_two_names(model: &Model) -> Vec<Action> {
    let [main, other] = [Name::Main, Name::Other].map(|name| model.in_phase(name, Phase::Holds));
    let (Some(&main), Some(&other)) = (main.first(), other.first()) else {
        return Vec::new();
    };
    let main_arrives = Op::Arrive(new_share(model));
    let other_arrives = Op::Arrive(model.requests[other].terms);
    let batches = [
        [Op::Renew(main), Op::Renew(other)],
        [Op::Release(other), Op::Release(main)],
        [Op::Rotate(main), other_arrives],
        [Op::Release(main), other_arrives],
        [Op::Release(other), main_arrives],
        [other_arrives, main_arrives],
    ];
    let mut actions = Vec::from(batches.map(|ops| Action::Batch(ops.into())));

    let is_share = |id: Id| model.requests[id].terms.kind.is_shared();
    if is_share(main) && is_share(other) {
        actions.push(Action::RenewAndGiveUp([main, other]));
    }
    actions
}
