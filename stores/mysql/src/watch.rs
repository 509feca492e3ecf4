//! The locks that this client holds or waits for, and when to check them for changes by others. One
//! statement checks all of them.
//!
//! The client waits in the server for the [signal](crate::signal) of one lock. It polls for the
//! other locks, and for those without a signal. The longer such a lock has not changed, the less
//! often it is checked.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tenure_client::engine::{Bytes, Command, KeyHolder, Reply};
use tenure_core::config::Sharing;
use tenure_core::store::{Action, AfterRelease, TokenFactory};

use crate::key_row::{MySqlKeyRow, Select};
use crate::plain::new_token;
use crate::reply::Answer;
use crate::shared;
use crate::signal::Signal;
use crate::sql::list;
use crate::wait::WaitEnd;

/// How much longer than its lease a key is checked, because the request may make its next attempt a
/// little late.
const EXTRA_TIME: Duration = Duration::from_secs(1);
/// The longest time to check a key after a refusal, because the request may not wait at all. The
/// key is then reported as changed, so a request that does wait makes another attempt.
const MAX_TIME_AFTER_REFUSAL: Duration = Duration::from_secs(30);
/// How long an expired key is kept if the client does not check for changes.
const FORGET_AFTER: Duration = Duration::from_secs(10);

/// The shortest time between two checks.
pub(crate) const MIN_INTERVAL: Duration = Duration::from_millis(25);
/// The longest time between two checks of an awaited lock, if the client waits for no other lock.
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two checks of a lock while the client waits for its signal. A frozen holder
/// does not free its signal.
pub(crate) const INTERVAL_WITH_SIGNAL: Duration = Duration::from_secs(3);
/// The time between two checks of a held lock. It is a little less than the interval at which a
/// client without waiters asks for changes.
const INTERVAL_WHILE_HELD: Duration = Duration::from_millis(450);
/// How often to look for a signal that nobody holds. A request takes its signal a moment after
/// others can see its token.
const MAX_MISSES: u8 = 3;

/// The keys to check.
#[derive(Default)]
pub(crate) struct WatchedKeys {
    keys: BTreeMap<Bytes, Watched>,
    /// Old keys are forgotten when there are more keys than this.
    max_keys: usize,
}

struct Watched {
    /// The token of the exclusive lock that this client holds.
    held: Option<Bytes>,
    /// The requests of this client that are in the queue.
    waiting: Vec<WatchedWaiter>,
    /// Whether a request that is not in the queue may be waiting. Such requests are not listed,
    /// because they end without another command.
    has_unqueued_waiter: bool,
    /// When to stop checking the key. By then the request has made another attempt, or the lock was
    /// renewed.
    until: Instant,
    /// The signal of the holder.
    holder: Option<Signal>,
    /// The signal of the waiter that must be served first.
    ahead: Option<Signal>,
    /// When the client last saw `holder` or `ahead` change.
    changed_at: Instant,
    refused_at: Option<Instant>,
    /// How often the client has found that nobody holds the signal.
    misses: u8,
    /// When the key was last read. `None` if it must be read now.
    read_at: Option<Instant>,
}

struct WatchedWaiter {
    /// The token that a fair lock gets when it is handed over to this request.
    token: Bytes,
    /// How many requests may share the lock with this one.
    sharing: Sharing,
    /// Whether the client has checked for changes since the last attempt.
    is_checked: bool,
}

impl Watched {
    fn is_awaited(&self) -> bool {
        self.has_unqueued_waiter || !self.waiting.is_empty()
    }

    /// Returns the signal that is freed when this client may get the lock.
    fn signal(&self) -> Option<Signal> {
        if self.held.is_some() {
            return None;
        }
        self.ahead.or(self.holder)
    }

    fn record_signals(&mut self, holder: Option<Signal>, ahead: Option<Signal>) {
        let now = Instant::now();
        let signal = self.signal();
        if (holder, ahead) != (self.holder, self.ahead) {
            self.holder = holder;
            self.ahead = ahead;
            self.changed_at = now;
        }
        if self.signal() != signal {
            self.misses = 0;
        }
        self.read_at = Some(now);
    }

    /// Returns the time until the next check. `awaited` is the signal for which the client waits.
    fn time_to_check(
        &self,
        now: Instant,
        awaited: Option<Signal>,
        max_interval: Duration,
    ) -> Duration {
        let Some(read_at) = self.read_at else {
            return Duration::ZERO;
        };
        let interval = match self.held {
            Some(_) => INTERVAL_WHILE_HELD,
            None if awaited.is_some() && awaited == self.signal() => INTERVAL_WITH_SIGNAL,
            None => ((read_at - self.changed_at) / 8)
                .min(max_interval)
                .max(MIN_INTERVAL),
        };
        (read_at + interval).saturating_duration_since(now)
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
    pub(crate) fn handle_answer(&mut self, command: &Command<'_>, answer: &Answer) {
        let tokens = &command.tokens;
        match (command.action, &answer.reply) {
            // An exclusive lock is checked while it is held, so that its holder learns of a loss.
            (Action::Acquire { .. } | Action::Swap { .. }, Reply::Granted { .. })
                if !command.sharing.is_shared() =>
            {
                let watched = self.watch(command.key, command.ttl);
                watched.leave(tokens);
                watched.has_unqueued_waiter = false;
                watched.held = Some(new_token(command));
            }

            // A shared lock is not checked here. Its holder learns of a loss at the next renewal.
            (Action::Acquire { .. }, Reply::Granted { .. }) => self.leave(command),

            (Action::Acquire { queue, .. }, Reply::Refused(found)) => {
                let waiter = queue.and_then(|queue| queue.waiter);
                let remaining = found.remaining.map(|it| it.min(MAX_TIME_AFTER_REFUSAL));
                // A queued request makes another attempt within its lease, to keep its place.
                let time = remaining.max(waiter.map(|waiter| waiter.lease));
                let queued = waiter.map(|waiter| waiter.sharing);
                let watched = self.wait(command.key, tokens, queued, time.unwrap_or_default());

                // If the statements have not looked for the waiter ahead, the last known one stays.
                let holder = match &found.holder {
                    KeyHolder::Token(token) => Signal::of(token),
                    _ => None,
                };
                let ahead = answer
                    .ahead
                    .as_ref()
                    .map(|token| Signal::of(token.as_deref()?));
                watched.record_signals(holder, ahead.unwrap_or(watched.ahead));
                watched.refused_at = watched.read_at;
            }

            // A release can add the next request of this client to the queue, without an attempt.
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

    /// Returns whether this command is an attempt that is due only because a waiter has to keep its
    /// place in the queue.
    pub(crate) fn only_keeps_place(&self, command: &Command<'_>) -> bool {
        let (Action::Acquire { queue: Some(_), .. }, Some(watched)) =
            (command.action, self.keys.get(command.key))
        else {
            return false;
        };
        let token = command.tokens.waiter_token();
        watched
            .waiting
            .iter()
            .any(|waiting| waiting.is_checked && *waiting.token == *token.as_bytes())
    }

    /// Returns the keys for which a waiter should make another attempt without a check: because a
    /// wait has ended, or their time is over.
    pub(crate) fn take_ended(&mut self, wait: Option<(Signal, WaitEnd)>) -> Vec<Bytes> {
        let now = Instant::now();
        let mut ended = Vec::new();
        self.keys.retain(|key, watched| {
            let end = wait
                .filter(|(signal, _)| watched.signal() == Some(*signal))
                .map(|(_, end)| end);
            match end {
                // Each woken waiter holds the signal for a moment. If they waited for it again,
                // they could keep waking each other.
                Some(WaitEnd::Woken) => {
                    watched.misses = MAX_MISSES;
                    watched.read_at = Some(now);
                }
                Some(WaitEnd::NoSignal) => {
                    watched.misses += 1;
                    watched.read_at = None;
                }
                Some(WaitEnd::TimedOut) | None => {}
            }
            let has_ended = watched.until <= now || end == Some(WaitEnd::Woken);
            for waiter in &mut watched.waiting {
                waiter.is_checked = !has_ended;
            }
            if has_ended && watched.is_awaited() {
                ended.push(key.clone());
            }
            watched.until > now
        });
        ended
    }

    /// Returns the signal to wait for: that of the lock that was refused last.
    pub(crate) fn signal(&self) -> Option<Signal> {
        let watched = self
            .keys
            .values()
            .filter(|watched| watched.misses < MAX_MISSES);
        let signals = watched.filter_map(|watched| watched.refused_at.zip(watched.signal()));
        signals
            .max_by_key(|(refused_at, _)| *refused_at)
            .map(|(_, signal)| signal)
    }

    pub(crate) fn holds_any_lock(&self) -> bool {
        self.keys.values().any(|watched| watched.held.is_some())
    }

    /// Returns each key with the time until its next check. All awaited locks together cost about
    /// one statement a second each.
    fn schedule(&self, awaited: Option<Signal>) -> impl Iterator<Item = (&Watched, Duration)> {
        let count = self
            .keys
            .values()
            .filter(|watched| watched.held.is_none())
            .count();
        let now = Instant::now();
        let max_interval = MAX_INTERVAL / count.max(1) as u32;
        self.keys
            .values()
            .map(move |watched| (watched, watched.time_to_check(now, awaited, max_interval)))
    }

    /// Returns the time until the next check while the client waits for this signal. `None` if
    /// there are no keys.
    pub(crate) fn time_to_check(&self, awaited: Option<Signal>) -> Option<Duration> {
        self.schedule(awaited).map(|(_, time)| time).min()
    }

    /// Returns the keys that are due for a check, and the statement that reads them. If one held or
    /// awaited lock is due, all of that kind are checked.
    pub(crate) fn due(&self, awaited: Option<Signal>) -> Option<(Vec<Bytes>, String)> {
        let mut is_held_due = false;
        let mut is_awaited_due = false;
        for (watched, time) in self.schedule(awaited) {
            let is_due = time < MIN_INTERVAL / 4;
            if watched.held.is_some() {
                is_held_due |= is_due;
            } else {
                is_awaited_due |= is_due;
            }
        }

        let mut keys = Vec::new();
        let mut shared_waiters = Vec::new();
        for (key, watched) in &self.keys {
            let is_due = if watched.held.is_some() {
                is_held_due
            } else {
                is_awaited_due
            };
            if !is_due {
                continue;
            }
            keys.push(key.clone());
            for waiter in &watched.waiting {
                if waiter.sharing.is_shared() {
                    shared_waiters.push(&*waiter.token);
                }
            }
        }
        if keys.is_empty() {
            return None;
        }

        let admits = if shared_waiters.is_empty() {
            "0"
        } else {
            &shared::finds_room(&list(shared_waiters))
        };
        let select = Select {
            admits,
            ..Select::ROW
        };
        let sql = select.of(keys.iter().map(|key| &**key));
        Some((keys, sql))
    }

    /// Compares these keys with their new states. Returns the keys of locks that were lost, or that
    /// can be acquired.
    pub(crate) fn compare(&mut self, mut keys: Vec<Bytes>, states: &[MySqlKeyRow]) -> Vec<Bytes> {
        let states = BTreeMap::from_iter(states.iter().map(|state| (&state.key, state)));
        keys.retain(|key| {
            let has_changed = match (self.keys.get_mut(key), states.get(key)) {
                (Some(watched), Some(state)) if watched.held.is_some() => {
                    watched.read_at = Some(Instant::now());
                    state.token != watched.held
                }
                (Some(watched), Some(state)) => {
                    watched
                        .record_signals(state.token.as_deref().and_then(Signal::of), watched.ahead);
                    // The lock is shared now, so a request that is not in the queue must join it.
                    let must_join = state.is_shared() && watched.has_unqueued_waiter;
                    let concerns =
                        |waiting: &WatchedWaiter| state.token.as_ref() == Some(&waiting.token);
                    state.admits
                        || !state.is_held()
                        || must_join
                        || watched.waiting.iter().any(concerns)
                }
                _ => true,
            };
            has_changed && self.keys.remove(key).is_some()
        });
        keys
    }

    /// Removes the request of this command, because it no longer waits. The client does not hold an
    /// exclusive lock with this key either.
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
    ) -> &mut Watched {
        let watched = self.watch(key, time);
        watched.leave(tokens);
        match queued {
            Some(sharing) => {
                let token = tokens.waiter_token().as_bytes().into();
                watched.waiting.push(WatchedWaiter {
                    token,
                    sharing,
                    is_checked: false,
                });
            }
            None => watched.has_unqueued_waiter = true,
        }
        watched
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
            holder: None,
            ahead: None,
            changed_at: now,
            refused_at: None,
            misses: 0,
            read_at: None,
        });
        watched.until = until.max(watched.until);
        watched
    }
}

#[cfg(test)]
mod tests {
    use tenure_core::names::{Names, Token};
    use tenure_core::store::KeyState;

    use super::*;

    /// Records a refused attempt of a new request that is not in the queue.
    fn refuse(watch: &mut WatchedKeys, key: &[u8], request: u128) {
        let (names, secret) = (Names::new("lock:", "me").unwrap(), request.to_le_bytes());
        let tokens = TokenFactory::new(&names, &secret, 1);
        watch.wait(key, &tokens, None, Duration::from_mins(1));
    }

    #[test]
    fn repeated_attempts_for_a_taken_lock_do_not_pile_up() {
        let mut watch = WatchedKeys::default();
        (0..100).for_each(|request| refuse(&mut watch, b"a", request));
        assert!(watch.keys[b"a".as_slice()].waiting.len() <= 1);
        assert_eq!(
            watch.compare(vec![Bytes::from(*b"a")], &[]),
            [Bytes::from(*b"a")]
        );
    }

    #[test]
    fn refused_key_is_reported_and_forgotten_long_before_its_lock_ends() {
        let names = Names::new("lock:", "me").unwrap();
        let command = Command {
            key: b"a",
            tokens: TokenFactory::new(&names, &[0; 16], 1),
            ttl: Duration::from_secs(30),
            is_renewed: true,
            fence: None,
            sharing: Sharing::Exclusive,
            unanswered_attempts: &[],
            action: Action::Acquire {
                attempt: 1,
                queue: None,
            },
        };
        let refusal = Reply::Refused(KeyState {
            holder: KeyHolder::Unknown,
            remaining: Some(Duration::from_hours(1)),
            will_notify: true,
            force_release_marker: None,
        });
        let mut watch = WatchedKeys::default();
        watch.handle_answer(&command, &refusal.into());
        assert!(watch.take_ended(None).is_empty());

        watch.keys.get_mut(command.key).unwrap().until -= Duration::from_secs(31);
        assert_eq!(watch.take_ended(None), [Bytes::from(*b"a")]);
        assert_eq!(watch.time_to_check(None), None);
    }

    #[test]
    fn client_stops_looking_for_signals_that_nobody_holds() {
        let mut watch = WatchedKeys::default();
        for key in [b"a", b"b"] {
            refuse(&mut watch, key, 0);
            let holder = Token::new("other", 0, &[key[0]; 16], 1);
            let watched = watch.keys.get_mut(key.as_slice()).unwrap();
            watched.record_signals(Signal::of(holder.as_bytes()), None);
            watched.refused_at = watched.read_at;
        }
        for _ in 0..2 * MAX_MISSES {
            watch.take_ended(Some((watch.signal().unwrap(), WaitEnd::NoSignal)));
        }
        assert_eq!(watch.signal(), None);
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
