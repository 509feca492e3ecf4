//! Carries out actions with the store's code, and records their replies in the model.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tenure_client::engine::{Bytes, Command, KeyHolder, KeyState, Reply, ResultChange};
use tenure_core::names::Names;
use tenure_core::store::{self, AfterRelease, QueueOptions, TokenFactory, Waiter};

use super::actions::{Action, Op};
use super::model::{Id, Kind, LEASE, LEASE_US, Model, Name, Phase, Request, Terms};
use super::stepper::Clock;
use crate::retry::{Message, TRIES};
use crate::table::MySqlTable;
use crate::{batch, error, inspect, results, shared};

pub(super) struct Client<'a> {
    pub(super) table: MySqlTable<'a>,
    pub(super) model: &'a Mutex<Model>,
    pub(super) clock: &'a Clock,
}

/// A command, with what its request knew when it was sent.
struct Sent {
    op: Op,
    id: Id,
    request: Request,
    /// The request that a release adds to the queue.
    next: Option<Request>,
    /// The numbers of all tokens that the request has had, the newest first.
    attempts: Vec<u32>,
    at_us: i64,
    fence_floor: Option<u64>,
    fence_to_exceed: Option<u64>,
}

impl<'a> Client<'a> {
    pub(super) fn model(&self) -> MutexGuard<'a, Model> {
        self.model.lock().unwrap()
    }

    pub(super) fn live(&self, name: Name, phase: Phase) -> Vec<Id> {
        self.model().live(name, phase, self.clock.now_us())
    }

    pub(super) fn run(&mut self, action: impl Into<Action>) {
        self.clock.advance(1);
        let key = Name::Main.key();
        match action.into() {
            Action::Batch(ops) if self.renews_only_shares(&ops) => {
                self.send(batch::renew_shares, &ops);
            }
            Action::Batch(ops) => _ = self.send(batch::execute, &ops),
            Action::RenewAndGiveUp(ids) => _ = self.send(renew_once, &ids.map(Op::Renew)),
            Action::KeepPlace(id) => _ = self.send(batch::keep_places, &[Op::Attempt(id)]),
            Action::Admit => batch::admit(&mut self.table, &[key].into()).unwrap(),
            Action::ForceRelease(holder) => {
                self.model().was_forced = true;
                let token = holder.map(|id| self.token(id));
                let removed = self.table.force_release(key, b"me.", token.as_deref());
                if removed.unwrap().is_none() {
                    shared::force_release(&mut self.table, key, b"me.", token.as_deref()).unwrap();
                }
            }
            Action::Status => {
                let was_held = !self.live(Name::Main, Phase::Holds).is_empty();
                if self.is_free(Name::Main) && was_held {
                    self.model().was_called_free = true;
                }
            }
            Action::StoreResult(id) => {
                let until_us = self.clock.now_us() + LEASE_US;
                let value = Some((Bytes::from(*b"done"), LEASE));
                if self.change_result(ResultChange::by_holder(self.token(id), value)) {
                    self.model().result_until_us = until_us;
                }
            }
            Action::ForgetResult => {
                if self.change_result(ResultChange::forget()) {
                    self.model().was_result_forgotten = true;
                }
            }
            Action::BeginOnce => {
                let attempt = Op::Arrive(Terms::new(Name::Main, Kind::Plain));
                let replies = self.send(batch::execute, &[attempt]);
                if matches!(replies[..], [Reply::Granted { .. }]) && !self.has_result() {
                    self.model().work_began_us = Some(self.clock.now_us());
                }
            }
            Action::Sweep => self.table.sweep().unwrap(),
            Action::PassTime => self.clock.advance(LEASE_US * 6 / 10),
        }
    }

    pub(super) fn is_free(&mut self, name: Name) -> bool {
        let found = inspect::keys(&mut self.table, &[name.key().into()]).unwrap();
        found.values().all(|info| info.tokens.is_empty())
    }

    pub(super) fn has_result(&mut self) -> bool {
        let found = results::read(&mut self.table, &[Name::Main.key().into()]);
        found.unwrap()[0].is_some()
    }

    /// Returns whether the store has confirmed the change. It does not wait for a locked row.
    fn change_result(&mut self, change: ResultChange) -> bool {
        match results::change(&mut self.table, &[(Name::Main.key().into(), change)]) {
            Err(error) if error::is_lock_timeout(&error) => false,
            changed => changed.unwrap()[0],
        }
    }

    fn token(&self, id: Id) -> Bytes {
        let request = &self.model().requests[id];
        let token = tokens(&names(), request).token(request.attempt);
        token.as_bytes().into()
    }

    fn renews_only_shares(&self, ops: &[Op]) -> bool {
        ops.iter().all(|op| match op {
            Op::Renew(id) | Op::Rotate(id) => self.model().requests[*id].terms.kind.is_shared(),
            _ => false,
        })
    }

    /// Sends commands with this message. Repeats those without an answer, as the store does.
    pub(super) fn send(&mut self, mut message: Message, ops: &[Op]) -> Vec<Reply> {
        let names = names();
        let mut pending = Vec::from_iter(ops.iter().map(|op| self.prepare(*op)));
        let mut replies = Vec::new();

        for _ in 0..TRIES {
            let commands = Vec::from_iter(pending.iter().map(|sent| sent.command(&names)));
            let answers = message(&mut self.table, &Vec::from_iter(&commands)).unwrap();
            for (sent, answer) in std::mem::take(&mut pending).into_iter().zip(answers) {
                let Some(answer) = answer else {
                    pending.push(sent);
                    continue;
                };
                self.handle_reply(&sent, &answer.reply);
                replies.push(answer.reply);
            }
            if pending.is_empty() {
                return replies;
            }
            message = batch::execute;
        }
        self.model().report("a command repeats without end");
        replies
    }

    fn prepare(&self, op: Op) -> Sent {
        let at_us = self.clock.now_us();
        let mut model = self.model();
        let id = match op {
            Op::Arrive(terms) => model.add(terms, at_us),
            Op::Attempt(id) | Op::Renew(id) | Op::KeepLocked(id) => id,
            Op::Retry(id) | Op::Rotate(id) => {
                model.requests[id].attempt += 1;
                id
            }
            Op::Release(id) | Op::ReleaseAndQueue(id) => {
                model.requests[id].phase = Phase::Gone;
                id
            }
        };

        let request = model.requests[id].clone();
        let next = matches!(op, Op::ReleaseAndQueue(_)).then(|| model.add(request.terms, at_us));
        Sent {
            op,
            id,
            next: next.map(|id| model.requests[id].clone()),
            attempts: (1..=request.attempt).rev().collect(),
            at_us,
            fence_floor: model.uses_fences.then_some(0),
            fence_to_exceed: model.fence_to_exceed(request.terms),
            request,
        }
    }

    fn handle_reply(&self, sent: &Sent, reply: &Reply) {
        let now_us = self.clock.now_us();
        let name = sent.request.terms.name;
        let mut model = self.model();
        let was_valid = sent.request.until_us > now_us;
        let is_renewal = matches!(sent.op, Op::Renew(_) | Op::Rotate(_));

        let phase = match reply {
            // A late reply does not revive a lock (rule S2).
            _ if is_renewal && !was_valid => Phase::Lost,
            Reply::Granted { .. } => Phase::Holds,
            Reply::Refused(_) if is_renewal => Phase::Lost,
            Reply::Refused(_) if sent.request.terms.waits => Phase::Waits,
            Reply::Refused(_) | Reply::QueueFull(_) => Phase::Gone,
            Reply::Released { .. } if matches!(sent.op, Op::KeepLocked(_)) => Phase::KeptLocked,
            Reply::Released { .. } => Phase::Gone,
            Reply::Failed { .. } | Reply::Unanswered { .. } => panic!("{reply:?}"),
        };
        model.requests[sent.id].phase = phase;
        if matches!(phase, Phase::Holds | Phase::Waits) {
            model.requests[sent.id].until_us = sent.at_us + LEASE_US;
        }

        if let Reply::Granted { fence: Some(fence) } = *reply {
            model.requests[sent.id].fence = Some(fence);
            if Some(fence) <= sent.fence_to_exceed {
                model.report("a fence does not grow");
            }
        }
        if model.may_have_been_forced(name) {
            return;
        }
        if phase == Phase::Lost && was_valid {
            model.report("a confirmed holder was removed");
        }
        if !model.is_within_limit(name, now_us) {
            model.report("a lock has too many holders");
        }
    }
}

impl Sent {
    fn command<'a>(&'a self, names: &'a Names) -> Command<'a> {
        let Request { terms, attempt, .. } = self.request;
        let has_queue = terms.kind != Kind::Plain;
        let swap_from = |old_attempt| store::Action::Swap {
            old_attempt,
            new_attempt: attempt,
        };
        let release = |after_release| store::Action::Release {
            attempts: &self.attempts,
            holder_token_count: 1,
            after_release,
        };

        let action = match self.op {
            Op::Arrive(_) | Op::Attempt(_) | Op::Retry(_) => store::Action::Acquire {
                attempt,
                queue: has_queue.then(|| QueueOptions {
                    waiter: terms.waits.then(|| self.waiter(&self.request)),
                    max_waiters: terms.max_waiters,
                }),
            },
            Op::Renew(_) => swap_from(attempt),
            Op::Rotate(_) => swap_from(attempt - 1),
            Op::KeepLocked(_) => release(AfterRelease::KeepLocked(LEASE)),
            Op::Release(_) if !has_queue => release(AfterRelease::Delete),
            Op::Release(_) | Op::ReleaseAndQueue(_) => {
                let next = self.next.as_ref();
                release(AfterRelease::HandOver {
                    waiter_lease: LEASE,
                    next_request: next.map(|next| (tokens(names, next), self.waiter(next))),
                })
            }
        };

        Command {
            key: terms.name.key(),
            tokens: tokens(names, &self.request),
            ttl: LEASE,
            is_renewed: true,
            fence: match action {
                store::Action::Acquire { .. } => self.fence_floor,
                _ => None,
            },
            sharing: terms.kind.sharing(),
            unanswered_attempts: match self.op {
                Op::Retry(_) if terms.kind.is_shared() => &self.attempts[1..],
                _ => &[],
            },
            action,
        }
    }

    fn waiter(&self, request: &Request) -> Waiter {
        Waiter {
            lease: LEASE,
            waited: Duration::from_micros(self.at_us.abs_diff(request.came_us)),
            sharing: request.terms.kind.sharing(),
        }
    }
}

/// Treats a renewal without an answer as refused, so that it is not repeated.
fn renew_once(table: &mut MySqlTable<'_>, renewals: &[&Command<'_>]) -> batch::Answers {
    let mut answers = batch::renew_shares(table, renewals)?;
    for answer in &mut answers {
        answer.get_or_insert(Reply::Refused(KeyState::new(KeyHolder::Unknown)).into());
    }
    Ok(answers)
}

fn names() -> Names {
    Names::new("", "").unwrap()
}

fn tokens<'a>(names: &'a Names, request: &'a Request) -> TokenFactory<'a> {
    TokenFactory::new(names, &request.secret, request.attempt)
}
