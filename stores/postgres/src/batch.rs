//! Executes several commands of the same kind with one statement, so that the server writes to its disk only once.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::engine::{Bytes, Command, Reply, StoreError};
use tenure_core::store::{Action, AfterRelease};

use crate::shared;
use crate::store::{Postgres, key_state, released, unsigned};
use crate::table::{Acquired, Acquisition, PostgresRenewal, TokenToRelease};

/// The replies, with their keys. A command without a reply must be executed alone.
type KeyedReplies = Result<Vec<(Bytes, Reply)>, StoreError>;

/// Which commands a statement can execute together, and the function that does it.
type BatchKind = (
    fn(&Command<'_>) -> bool,
    fn(&Postgres, &[&Command<'_>], Duration) -> KeyedReplies,
);

/// Renewals come first, because they are the most urgent.
const KINDS: [BatchKind; 4] = [
    (is_renewal, Postgres::renew),
    (is_shared_renewal, Postgres::renew_shared),
    (is_release, Postgres::release),
    (is_acquisition, Postgres::acquire),
];

/// Returns how many of these commands can be executed in any order, because their keys differ.
pub(crate) fn independent(commands: &[Command<'_>]) -> usize {
    let mut keys = HashSet::new();
    let mut commands = commands.iter();
    commands
        .by_ref()
        .take_while(|command| keys.insert(command.key))
        .count()
}

impl Postgres {
    /// Executes the commands that can share a statement. Each command must have a different key. A command without a result must be
    /// executed alone.
    pub(crate) fn execute_together(
        &self,
        commands: &[Command<'_>],
        timeout: Duration,
    ) -> Vec<Option<Result<Reply, StoreError>>> {
        let mut replies: Vec<_> = commands.iter().map(|_| None).collect();
        for (is_one, execute) in KINDS {
            let chosen: Vec<&Command<'_>> = commands.iter().filter(|one| is_one(one)).collect();
            if chosen.len() < 2 {
                continue;
            }
            let mut done: HashMap<Bytes, Reply> = match execute(self, &chosen, timeout) {
                Ok(done) => done.into_iter().collect(),
                // One locked row delays all of them. Executed alone, the others succeed.
                Err(error) if error.fault == StoreFault::Busy => continue,
                Err(error) => {
                    let places = replies.iter_mut().zip(commands);
                    let failed = places.filter(|(_, command)| is_one(command));
                    failed.for_each(|(reply, _)| *reply = Some(Err(error.clone())));
                    continue;
                }
            };
            for (reply, command) in replies.iter_mut().zip(commands) {
                if is_one(command) {
                    *reply = done.remove(command.key).map(Ok);
                }
            }
        }
        replies
    }

    /// Acquires locks that are not fair. Omits keys that other clients have changed at the same time.
    pub(crate) fn acquire(&self, commands: &[&Command<'_>], timeout: Duration) -> KeyedReplies {
        let awaited = &self.listener.awaited;
        let wanted = commands.iter().map(|command| {
            awaited.add(command.key, None);
            Acquisition {
                key: command.key.to_vec(),
                token: new_token(command),
                ttl: command.ttl,
                floor: command.fence,
            }
        });
        let wanted: Vec<Acquisition> = wanted.collect();
        let mut acquired = self.table(timeout)?.acquire(&wanted)?;
        let is_granted = |acquired: &Acquired| matches!(acquired, Acquired::Granted { .. });
        let is_refused = !acquired.iter().all(|(_, acquired)| is_granted(acquired));
        if is_refused && self.subscribe_to_releases(timeout)? {
            acquired.retain(|(_, acquired)| is_granted(acquired));
        }
        let replies = acquired.into_iter().map(|(key, acquired)| {
            let reply = match acquired {
                Acquired::Granted { fence } => {
                    awaited.remove(&key, None);
                    // If the request does not ask for a fencing token, the row may contain an old one.
                    let is_fenced = commands
                        .iter()
                        .any(|command| *command.key == *key && command.fence.is_some());
                    Reply::Granted {
                        fence: is_fenced.then(|| unsigned(fence)),
                    }
                }
                Acquired::Refused(state) => {
                    if state.is_shared() {
                        // The request joins the queue at once. From then on it waits under a token.
                        awaited.remove(&key, None);
                    }
                    Reply::Refused(key_state(state, |_| false))
                }
            };
            (key, reply)
        });
        Ok(replies.collect())
    }

    /// Releases locks that are not fair. Omits keys that have none of the tokens.
    pub(crate) fn release(&self, commands: &[&Command<'_>], timeout: Duration) -> KeyedReplies {
        let mut releases = Vec::with_capacity(commands.len());
        for command in commands {
            if let Action::Release {
                attempts,
                holder_token_count,
                after_release,
            } = command.action
            {
                let rest = match after_release {
                    AfterRelease::KeepLocked(rest) => rest,
                    _ => Duration::ZERO,
                };
                releases.extend(attempts.iter().enumerate().map(|(place, attempt)| {
                    TokenToRelease {
                        key: command.key.to_vec(),
                        token: command.tokens.token(*attempt).as_bytes().to_vec(),
                        is_hold: place < holder_token_count,
                        placeholder: command.tokens.placeholder().as_bytes().to_vec(),
                        rest,
                    }
                }));
            }
        }
        let done = self.table(timeout)?.release(&releases)?;
        let reply = |(key, was_held, note)| (key, released(was_held, note));
        Ok(done.into_iter().map(reply).collect())
    }

    /// Renews locks. Omits keys that have another token, or whose row is locked by another transaction.
    fn renew(&self, commands: &[&Command<'_>], timeout: Duration) -> KeyedReplies {
        let renewals = commands.iter().map(|command| PostgresRenewal {
            key: command.key.to_vec(),
            token: new_token(command),
            ttl: command.ttl,
        });
        let renewals: Vec<PostgresRenewal> = renewals.collect();
        let renewed = self.table(timeout)?.renew(&renewals)?;
        Ok(renewed.into_iter().map(granted).collect())
    }

    /// Renews shared locks, and replaces their tokens if necessary. Omits keys that no longer have the token.
    pub(crate) fn renew_shared(
        &self,
        commands: &[&Command<'_>],
        timeout: Duration,
    ) -> KeyedReplies {
        let connection = self.table(timeout)?.connection;
        let renewed = shared::renew(connection, timeout, commands)?;
        Ok(renewed.into_iter().map(granted).collect())
    }
}

fn granted(key: Bytes) -> (Bytes, Reply) {
    (key, Reply::Granted { fence: None })
}

fn is_shared_renewal(command: &Command<'_>) -> bool {
    command.sharing.is_shared() && matches!(command.action, Action::Swap { .. })
}

fn is_renewal(command: &Command<'_>) -> bool {
    !command.sharing.is_shared()
        && command.fence.is_none()
        && matches!(command.action, Action::Swap { old_attempt: old, new_attempt: new } if old == new)
}

fn is_release(command: &Command<'_>) -> bool {
    matches!(
        command.action,
        Action::Release {
            after_release: AfterRelease::Delete | AfterRelease::KeepLocked(_),
            ..
        }
    )
}

fn is_acquisition(command: &Command<'_>) -> bool {
    matches!(command.action, Action::Acquire { queue: None, .. })
}

/// Returns the token that the key has if the command succeeds.
fn new_token(command: &Command<'_>) -> Vec<u8> {
    match command.action {
        Action::Acquire { attempt, .. }
        | Action::Swap {
            new_attempt: attempt,
            ..
        } => command.tokens.token(attempt).as_bytes().to_vec(),
        _ => Vec::new(),
    }
}
