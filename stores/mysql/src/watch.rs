//! The locks that this client holds or waits for. These servers do not notify clients, so one statement checks all these locks for changes
//! by others.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tenure_client::engine::{Bytes, Command, Reply};
use tenure_core::config::Sharing;
use tenure_core::store::{Action, AfterRelease, TokenFactory};

use crate::shared;
use crate::table::{MySqlKeyRow, list};

/// How much longer than its lease a key is checked, because the request may make its next attempt a little late.
const EXTRA_TIME: Duration = Duration::from_secs(1);

/// How long an expired key is kept if the client does not check for changes.
const FORGET_AFTER: Duration = Duration::from_secs(10);

/// How often to check whether a waiter can share a lock because another lease has ended. After a release this is not necessary, because the
/// waiters are admitted at once.
const CHECK_ROOM_EVERY: Duration = Duration::from_millis(250);

/// The keys to check.
#[derive(Default)]
pub(crate) struct WatchedKeys {
    keys: BTreeMap<Bytes, Watched>,
    checked_room_at: Option<Instant>,
    /// Old keys are forgotten when there are more keys than this.
    max_keys: usize,
}

struct Watched {
    /// The token of the exclusive lock that this client holds.
    held: Option<Bytes>,
    /// The requests of this client that are in the queue.
    waiting: Vec<WatchedWaiter>,
    /// Whether a request that is not in the queue may be waiting. Such requests are not listed, because they end without another command.
    has_unqueued_waiter: bool,
    /// When to stop checking the key. By then the request has made another attempt, or the lock was renewed.
    until: Instant,
}

struct WatchedWaiter {
    /// The token that a fair lock gets when it is handed over to this request.
    token: Bytes,
    /// How many requests may share the lock with this one.
    sharing: Sharing,
}

impl Watched {
    fn is_awaited(&self) -> bool {
        self.has_unqueued_waiter || !self.waiting.is_empty()
    }

    /// Removes a request that no longer waits.
    fn leave(&mut self, tokens: &TokenFactory<'_>) {
        if !self.waiting.is_empty() {
            let leaving = tokens.waiter_token();
            self.waiting
                .retain(|waiting| *waiting.token != *leaving.as_bytes());
        }
    }
}

impl WatchedKeys {
    /// Records from a reply what this client holds, and what it waits for.
    pub(crate) fn handle_reply(&mut self, command: &Command<'_>, reply: &Reply) {
        let tokens = &command.tokens;
        match (command.action, reply) {
            (
                Action::Acquire { attempt: new, .. }
                | Action::Swap {
                    new_attempt: new, ..
                },
                Reply::Granted { .. },
            ) if !command.sharing.is_shared() => {
                let held = tokens.token(new);
                let watched = self.watch(command.key, command.ttl);
                watched.leave(tokens);
                watched.has_unqueued_waiter = false;
                if watched.held.as_deref() != Some(held.as_bytes()) {
                    watched.held = Some(held.as_bytes().into());
                }
            }
            // A shared lock is not checked here. Its holder learns of a loss at the next renewal.
            (Action::Acquire { .. }, Reply::Granted { .. }) => self.leave(command),
            (Action::Acquire { queue, .. }, Reply::Refused(found)) => {
                let waiter = queue.and_then(|queue| queue.waiter);
                // A queued request makes another attempt within its lease, to keep its place.
                let time = found.remaining.or(waiter.map(|waiter| waiter.lease));
                let queued = waiter.map(|waiter| waiter.sharing);
                self.wait(command.key, tokens, queued, time.unwrap_or_default());
            }
            (Action::Release { after_release, .. }, Reply::Released { .. }) => {
                self.leave(command);
                if let AfterRelease::HandOver {
                    next_request: Some((tokens, waiter)),
                    ..
                } = after_release
                {
                    let queued = Some(waiter.sharing);
                    self.wait(command.key, &tokens, queued, waiter.lease);
                }
            }
            _ => {}
        }
    }

    /// Removes the keys whose time is over. Returns those for which a request may still wait, so that it makes another attempt.
    pub(crate) fn take_expired(&mut self) -> Vec<Bytes> {
        let now = Instant::now();
        let mut awaited = Vec::new();
        self.keys.retain(|key, watched| {
            if watched.until <= now && watched.is_awaited() {
                awaited.push(key.clone());
            }
            watched.until > now
        });
        awaited
    }

    /// Returns the keys to check, in order, and the condition, as SQL, under which a request of this client can share a lock.
    pub(crate) fn locks_to_check(&mut self) -> (Vec<&[u8]>, String) {
        let now = Instant::now();
        let waiting = self.keys.values().flat_map(|watched| &watched.waiting);
        let waiting = waiting.filter(|waiting| waiting.sharing.is_shared());
        let mut waiting = waiting.map(|waiting| &*waiting.token).peekable();
        let is_room_due = self
            .checked_room_at
            .is_none_or(|at| now > at + CHECK_ROOM_EVERY);
        let admits = match waiting.peek() {
            None => "false".to_owned(),
            Some(_) if is_room_due => {
                self.checked_room_at = Some(now);
                shared::finds_room(&list(waiting))
            }
            Some(_) => shared::has_place(&list(waiting)),
        };
        (self.keys.keys().map(|key| &**key).collect(), admits)
    }

    /// Compares the keys with their new states. Returns the keys of locks that were lost, or that can be acquired.
    pub(crate) fn compare(&mut self, states: Vec<(Bytes, MySqlKeyRow, bool)>) -> Vec<Bytes> {
        let states = states.into_iter();
        let states: BTreeMap<Bytes, (MySqlKeyRow, bool)> = states
            .map(|(key, state, admits)| (key, (state, admits)))
            .collect();
        let mut changed = Vec::new();
        self.keys.retain(|key, watched| {
            let state = states.get(key);
            let token = state.and_then(|(state, _)| state.token.as_ref());
            let has_changed = match (&watched.held, state) {
                (Some(held), _) => token != Some(held),
                (None, None) => true,
                (None, Some((state, admits))) => {
                    // The lock is shared now, so a request that is not in the queue must join it.
                    let must_join = state.is_shared() && watched.has_unqueued_waiter;
                    let concerns = |waiting: &WatchedWaiter| token == Some(&waiting.token);
                    *admits || !state.is_held() || must_join || watched.waiting.iter().any(concerns)
                }
            };
            if has_changed {
                changed.push(key.clone());
            }
            !has_changed
        });
        changed
    }

    /// Removes the request of this command, because it no longer waits. The client does not hold an exclusive lock with this key either.
    fn leave(&mut self, command: &Command<'_>) {
        if let Some(watched) = self.keys.get_mut(command.key) {
            watched.held = None;
            watched.leave(&command.tokens);
            if !watched.is_awaited() {
                self.keys.remove(command.key);
            }
        }
    }

    fn wait(
        &mut self,
        key: &[u8],
        tokens: &TokenFactory<'_>,
        queued: Option<Sharing>,
        time: Duration,
    ) {
        let watched = self.watch(key, time);
        watched.leave(tokens);
        match queued {
            Some(sharing) => {
                let token = tokens.waiter_token().as_bytes().into();
                watched.waiting.push(WatchedWaiter { token, sharing });
            }
            None => watched.has_unqueued_waiter = true,
        }
    }

    fn watch(&mut self, key: &[u8], time: Duration) -> &mut Watched {
        let now = Instant::now();
        if self.keys.len() > self.max_keys {
            self.keys
                .retain(|_, watched| watched.until + FORGET_AFTER > now);
            self.max_keys = 2 * self.keys.len();
        }
        let until = now + time + EXTRA_TIME;
        let watched = self.keys.entry(key.into()).or_insert(Watched {
            held: None,
            waiting: Vec::new(),
            has_unqueued_waiter: false,
            until,
        });
        watched.until = until.max(watched.until);
        watched
    }
}

#[cfg(test)]
mod tests {
    use tenure_core::names::Names;

    use super::*;

    /// Records a refused attempt of a new request that is not in the queue.
    fn refuse(watch: &mut WatchedKeys, key: &[u8], request: u128) {
        let (names, secret) = (Names::new("lock:", "me").unwrap(), request.to_le_bytes());
        let tokens = TokenFactory::new(&names, &secret, 1);
        watch.wait(key, &tokens, None, Duration::from_secs(60));
    }

    #[test]
    fn repeated_attempts_for_a_taken_lock_do_not_pile_up() {
        let mut watch = WatchedKeys::default();
        (0..100).for_each(|request| refuse(&mut watch, b"a", request));
        assert!(watch.keys[b"a".as_slice()].waiting.len() <= 1);
        assert_eq!(watch.compare(Vec::new()), [Bytes::from(*b"a")]);
    }

    /// A client with `polling_only` never checks for changes.
    #[test]
    fn old_keys_are_forgotten_without_a_check() {
        let mut watch = WatchedKeys::default();
        let long_ago = Instant::now() - Duration::from_secs(20);
        for request in 0..1_000_u128 {
            let key = request.to_le_bytes();
            refuse(&mut watch, &key, request);
            watch.keys.get_mut(key.as_slice()).unwrap().until = long_ago;
        }
        assert!(watch.keys.len() < 100);
    }
}
