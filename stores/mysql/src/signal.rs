//! Signals, with which a request wakes those that wait for it. These servers have no notifications.
//!
//! A signal is a user-level lock (`get_lock`) whose name is derived from the token of a request.
//! The client takes it with the first attempt, and frees it with the release. A waiter waits in the
//! server for the signal of the holder, or of the waiter before it. Signals never decide who holds
//! a lock: without them, a waiter polls.

use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, Instant};

use sha2::{Digest as _, Sha256};
use tenure_client::engine::{Action, Command, KeyHolder, Reply};
use tenure_core::names::Token;

/// The server searches the user-level locks of a session one by one, so a connection holds no more
/// than this.
const MAX_SIGNALS: usize = 256;

/// The name of a signal. It is displayed as SQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Signal(u128);

impl Signal {
    /// Returns the signal for the random part of a token, which a request keeps until it rotates
    /// its token. `None` for other values.
    pub(crate) fn of(token: &[u8]) -> Option<Signal> {
        Token::parse(token)?;
        // Other users can see the names of user-level locks, but the random part must stay secret.
        let digest = Sha256::digest(token.rsplit(|byte| *byte == b'.').nth(1)?);
        Some(Signal(u128::from_be_bytes(*digest.first_chunk()?)))
    }

    /// Returns the statement that waits for this signal. It selects 1 when the signal was freed,
    /// and 2 if nobody held it.
    pub(crate) fn wait(self, limit: Duration) -> String {
        let (hint, get_lock) = get_lock_within(self, limit);
        format!(
            "select {hint} if(is_used_lock({self}) is null, 2, {get_lock} and release_lock({self}))"
        )
    }
}

impl fmt::Display for Signal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'tenure:{:032x}'", self.0)
    }
}

/// Returns a hint for `select`, and an expression that waits for a user-level lock for at most
/// `limit`, which is at least 1 ms.
pub(crate) fn get_lock_within(name: impl fmt::Display, limit: Duration) -> (String, String) {
    // MySQL accepts only whole seconds, so the hint ends the statement. MariaDB ignores the
    // second comment, and before version 12 also the hint.
    let ms = limit.as_millis();
    let seconds = limit.as_secs_f32();
    (
        format!("/*+ max_execution_time({ms}) */"),
        format!("get_lock({name}, {seconds:.3} /*!80000 + 1 */)"),
    )
}

/// The signals of a connection.
#[derive(Default)]
pub(crate) struct Signals {
    pub(crate) are_supported: bool,
    signals: HashMap<Signal, State>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The next message takes the signal. It is needed until the given time, when the request has
    /// made another command or has ended.
    Wanted(Instant),
    Held(Instant),
    /// The next message frees the signal.
    Unused,
}

impl Signals {
    /// Records which signals the next message must take and free for this command.
    pub(crate) fn handle_command(&mut self, command: &Command<'_>) {
        let token = |attempt| command.tokens.token(attempt);
        match command.action {
            _ if !self.are_supported => {}
            Action::Acquire { attempt, queue } => {
                let waiter_lease = queue
                    .and_then(|queue| queue.waiter)
                    .map(|waiter| waiter.lease);
                self.take(
                    &token(attempt),
                    command.ttl.max(waiter_lease.unwrap_or_default()),
                );
            }
            Action::Swap {
                old_attempt,
                new_attempt,
            } if !command.sharing.is_shared() => {
                if old_attempt != new_attempt {
                    self.free(&token(old_attempt));
                }
                self.take(&token(new_attempt), command.ttl);
            }
            Action::Release { attempts, .. } => {
                let tokens = attempts.iter().map(|attempt| token(*attempt));
                tokens
                    .chain([command.tokens.waiter_token()])
                    .for_each(|token| _ = self.free(&token));
            }
            Action::Swap { .. } | Action::Read { .. } => {}
        }
    }

    /// Frees the signal of a request that keeps nobody waiting after this reply. Returns whether
    /// others may be waiting for that signal.
    pub(crate) fn handle_reply(&mut self, command: &Command<'_>, reply: &Reply) -> bool {
        let token = |attempt| command.tokens.token(attempt);
        match (command.action, reply) {
            (
                Action::Acquire {
                    attempt,
                    queue: Some(queue),
                },
                Reply::Granted { .. },
            ) if command.sharing.is_shared() => {
                self.free(&token(attempt)) && queue.waiter.is_some() && attempt > 1
            }
            // A request that makes further attempts is waiting, and keeps its signal for the next
            // one.
            (
                Action::Acquire {
                    attempt: attempt @ 1,
                    queue,
                },
                Reply::Refused(_),
            ) if queue.is_none_or(|queue| queue.waiter.is_none()) => {
                self.free(&token(attempt));
                false
            }
            (
                Action::Swap {
                    new_attempt: attempt,
                    ..
                }
                | Action::Read { attempt },
                Reply::Refused(found),
            ) => {
                let token = token(attempt);
                found.holder != KeyHolder::Token(token.as_bytes().into()) && self.free(&token)
            }
            _ => false,
        }
    }

    /// Returns the statements that free and take signals, or nothing. If they succeed, call
    /// [`confirm`](Signals::confirm).
    pub(crate) fn statement(&mut self) -> String {
        let now = Instant::now();
        let mut frees = Vec::new();
        let mut takes = Vec::new();
        for (signal, state) in &mut self.signals {
            if matches!(*state, State::Held(until) | State::Wanted(until) if until < now) {
                *state = State::Unused;
            }
            match state {
                // A session could take the lock twice, and would then have to free it twice.
                State::Wanted(_) => {
                    takes.push(format!("is_used_lock({signal}) or get_lock({signal}, 0)"))
                }
                State::Held(_) => {}
                State::Unused => frees.push(format!("release_lock({signal})")),
            }
        }
        // The server's statistics have a row for each shape of a statement. So each statement has
        // one kind of call, and repeats a call until their number is a power of two.
        let statements = [frees, takes].into_iter().filter_map(|mut calls| {
            calls.resize(calls.len().next_power_of_two(), calls.last()?.clone());
            Some(format!("do {}", calls.join(",")))
        });
        Vec::from_iter(statements).join(";")
    }

    /// Records that the last [`statement`](Signals::statement) was executed.
    pub(crate) fn confirm(&mut self) {
        self.signals.retain(|_, state| {
            if let State::Wanted(until) = *state {
                *state = State::Held(until);
            }
            *state != State::Unused
        });
    }

    /// Makes the next message on this connection free all signals, and the next one on `other` take
    /// them.
    pub(crate) fn pass_to(&mut self, other: &mut Signals) {
        for (signal, state) in &mut self.signals {
            let state = other.signals.get(signal).copied().unwrap_or(*state);
            if let State::Held(until) | State::Wanted(until) = state {
                other.signals.insert(*signal, State::Wanted(until));
            }
        }
        self.signals
            .values_mut()
            .for_each(|state| *state = State::Unused);
    }

    fn take(&mut self, token: &Token, time: Duration) {
        let (Some(signal), until) = (Signal::of(token.as_bytes()), Instant::now() + time) else {
            return;
        };
        let has_room = self.signals.len() < MAX_SIGNALS;
        match self.signals.get_mut(&signal) {
            Some(State::Held(end)) => *end = until,
            Some(state) => *state = State::Wanted(until),
            None if has_room => _ = self.signals.insert(signal, State::Wanted(until)),
            None => {}
        }
    }

    /// Returns whether the connection has the signal.
    fn free(&mut self, token: &Token) -> bool {
        let state = Signal::of(token.as_bytes()).and_then(|signal| self.signals.get_mut(&signal));
        state.map(|state| *state = State::Unused).is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn statements_have_few_shapes() {
        let wanted = State::Wanted(Instant::now() + Duration::from_hours(1));
        let (mut signals, mut shapes) = (Signals::default(), HashSet::new());
        for number in 0..MAX_SIGNALS {
            signals
                .signals
                .insert(Signal(number as u128), [wanted, State::Unused][number % 2]);
            let sql = signals.statement();
            assert!(sql.contains(&Signal(number as u128).to_string()));
            let without_names = String::from_iter(sql.split('\'').step_by(2));
            shapes.extend(without_names.split(';').map(str::to_owned));
        }
        assert_eq!(shapes.len(), 16);
    }
}
