//! Builds the arguments of an operation's commands for Redis and Valkey.

use alloc::string::ToString as _;
use alloc::vec::Vec;
use core::time::Duration;

use super::{CommandForm, Exchange, confirm};
use crate::config::Sharing;
use crate::names::{FENCE_SUFFIX, FORCE_RELEASE_SUFFIX, QUEUE_SUFFIX, WAITER_LEASES_SUFFIX};
use crate::resp::Arg;
use crate::store::{Action, AfterRelease, Command, TokenFactory, Waiter};
use crate::time::micros;

/// `CLIENT CACHING YES` makes the next command subscribe to changes of the keys that it reads.
const CLIENT_CACHING: [Arg<'_>; 3] = [
    Arg::Bytes(b"CLIENT"),
    Arg::Bytes(b"CACHING"),
    Arg::Bytes(b"YES"),
];

impl Exchange {
    /// Calls `on_command` with the arguments of each command. You must send the commands to the server in the same order. You can pass the
    /// arguments to [`encode`](crate::resp::encode), or convert them for another client library.
    ///
    /// Returns the number of commands that were passed to `on_command`. Expect the same number of replies from the server.
    pub fn commands(&self, command: &Command<'_>, mut on_command: impl FnMut(&[Arg<'_>])) -> u8 {
        let mut count = 0;
        let mut on_command = |args: &[Arg<'_>]| {
            count += 1;
            on_command(args);
        };
        let (tokens, form) = (command.tokens, self.form);
        let (key, ms) = (Arg::Bytes(command.key), ms_rounded_up(command.ttl));
        let (set, get, px) = ("SET".into(), "GET".into(), "PX".into());
        match (form, command.action) {
            (CommandForm::SetWithGet | CommandForm::Set, Action::Acquire { attempt, .. }) => {
                let token = tokens.token(attempt);
                let (token, nx) = (Arg::Bytes(token.as_bytes()), "NX".into());
                match form {
                    CommandForm::SetWithGet => on_command(&[set, key, token, nx, get, px, ms]),
                    _ => on_command(&[set, key, token, nx, px, ms]),
                }
            }
            (
                CommandForm::SetWithGet | CommandForm::Set,
                Action::Swap {
                    old_attempt: old,
                    new_attempt: new,
                },
            ) => {
                let (new, old) = (tokens.token(new), tokens.token(old));
                let (new, old) = (Arg::Bytes(new.as_bytes()), Arg::Bytes(old.as_bytes()));
                let ifeq = "IFEQ".into();
                match form {
                    CommandForm::SetWithGet => on_command(&[set, key, new, ifeq, old, get, px, ms]),
                    _ => on_command(&[set, key, new, ifeq, old, px, ms]),
                }
            }
            (CommandForm::CheckForLoss | CommandForm::ReadForceReleaseMarker(_), _) => {
                let force_release_key = tokens
                    .names
                    .helper_key_parts(command.key, FORCE_RELEASE_SUFFIX);
                on_command(&[get, Arg::Parts(&force_release_key)]);
            }
            (CommandForm::ReadToken, _) => on_command(&[get, key]),
            (CommandForm::ReadKeyType, _) => on_command(&["TYPE".into(), key]),
            (CommandForm::CheckSharedHolder, Action::Read { attempt }) => {
                let token = tokens.token(attempt);
                on_command(&["ZRANK".into(), key, Arg::Bytes(token.as_bytes())]);
            }
            (CommandForm::ReadTtl | CommandForm::ReadAndSubscribe, _) => {}
            (
                _,
                Action::Swap {
                    old_attempt: old,
                    new_attempt: new,
                },
            ) if old == new && !command.sharing.is_shared() => {
                let token = tokens.token(old);
                let ([eval, text], token) = (self.script(), Arg::Bytes(token.as_bytes()));
                on_command(&[eval, text, Arg::Int(1), key, token, ms]);
            }
            (_, Action::Release { attempts, .. }) if !self.uses_single_release_script() => {
                for attempt in attempts {
                    let token = tokens.token(*attempt);
                    let token = Arg::Bytes(token.as_bytes());
                    match form {
                        CommandForm::Delex => {
                            on_command(&["DELEX".into(), key, "IFEQ".into(), token])
                        }
                        CommandForm::Delifeq => on_command(&["DELIFEQ".into(), key, token]),
                        _ => {
                            let [eval, text] = self.script();
                            on_command(&[eval, text, Arg::Int(1), key, token]);
                        }
                    }
                }
            }
            _ => script_arguments(self.script(), command, &mut on_command),
        }
        if self.subscribes {
            on_command(&CLIENT_CACHING);
        }
        match form {
            CommandForm::ReadTtl | CommandForm::ReadToken | CommandForm::ReadKeyType => {
                on_command(&["PTTL".into(), key])
            }
            CommandForm::CheckForLoss | CommandForm::ReadAndSubscribe => on_command(&[get, key]),
            _ if self.subscribes => on_command(&[get, key]),
            _ => {}
        }
        // `WAIT` comes last, because it blocks the connection until the replicas have confirmed.
        if let Some(replicas) = self.replicas {
            confirm::build_wait_command(replicas, on_command);
        }
        count
    }
}

/// Passes the arguments of `EVAL` or `EVALSHA` to `on_command`. Use this function only for scripts that need helper keys or several tokens.
#[inline(never)] // Inlining would slow down the simple commands.
fn script_arguments(
    script: [Arg<'_>; 2],
    command: &Command<'_>,
    on_command: &mut impl FnMut(&[Arg<'_>]),
) {
    let Command {
        tokens,
        fence,
        sharing,
        ..
    } = *command;
    let helper_key = |suffix| tokens.names.helper_key_parts(command.key, suffix);
    let (queue, waiter_leases, fence_counter) = (
        helper_key(QUEUE_SUFFIX),
        helper_key(WAITER_LEASES_SUFFIX),
        helper_key(FENCE_SUFFIX),
    );
    let [queue, waiter_leases, fence_counter] =
        [&queue, &waiter_leases, &fence_counter].map(|parts| Arg::Parts(parts));
    let ([eval, text], key, ms) = (script, Arg::Bytes(command.key), ms_rounded_up(command.ttl));
    let key_count = Arg::Int;
    match command.action {
        Action::Swap {
            old_attempt: old,
            new_attempt: new,
        } => {
            let (new, old) = (tokens.token(new), tokens.token(old));
            let (new, old) = (Arg::Bytes(new.as_bytes()), Arg::Bytes(old.as_bytes()));
            match fence.map(Arg::Int) {
                _ if sharing.is_shared() => {
                    on_command(&[
                        eval,
                        text,
                        key_count(1),
                        key,
                        old,
                        ms,
                        new,
                        holder_limit(sharing),
                    ]);
                }
                None => on_command(&[eval, text, key_count(1), key, old, ms, new]),
                Some(fence_above) => on_command(&[
                    eval,
                    text,
                    key_count(2),
                    key,
                    fence_counter,
                    new,
                    ms,
                    fence_above,
                    old,
                ]),
            }
        }
        Action::Acquire {
            attempt,
            queue: queue_options,
        } => {
            let token = tokens.token(attempt);
            let token = Arg::Bytes(token.as_bytes());
            let Some(queue_options) = queue_options else {
                let fence_above = Arg::Int(fence.unwrap_or(0));
                return on_command(&[
                    eval,
                    text,
                    key_count(2),
                    key,
                    fence_counter,
                    token,
                    ms,
                    fence_above,
                ]);
            };
            let fence_above = fence.map_or("".into(), Arg::Int);
            let entry = queue_options
                .waiter
                .map(|waiter| queue_entry(tokens, waiter.lease, sharing));
            let entry = Arg::Bytes(entry.as_deref().unwrap_or_default());
            let mut args = Vec::with_capacity(14 + command.unanswered_attempts.len());
            args.extend([
                eval,
                text,
                key_count(4),
                key,
                queue,
                waiter_leases,
                fence_counter,
            ]);
            args.extend([
                token,
                ms,
                entry,
                waited_us(queue_options.waiter),
                fence_above,
            ]);
            // The last arguments are optional, so the client omits them if the request does not use them.
            if queue_options.max_waiters.is_some() || sharing.is_shared() {
                args.push(Arg::Int(queue_options.max_waiters.unwrap_or(0).into()));
            }
            let earlier_attempts = command.unanswered_attempts.iter();
            let earlier_tokens: Vec<_> = earlier_attempts
                .map(|attempt| tokens.token(*attempt))
                .collect();
            if sharing.is_shared() {
                args.push(holder_limit(sharing));
                args.extend(
                    earlier_tokens
                        .iter()
                        .map(|token| Arg::Bytes(token.as_bytes())),
                );
            }
            on_command(&args);
        }
        Action::Release {
            attempts,
            holder_token_count,
            after_release,
        } => {
            let released_tokens: Vec<_> = attempts
                .iter()
                .map(|attempt| tokens.token(*attempt))
                .collect();
            let (placeholder, leaving_entry, joining_entry);
            let mut args = Vec::with_capacity(10 + released_tokens.len());
            args.extend([eval, text]);
            match after_release {
                AfterRelease::KeepLocked(left) => {
                    placeholder = tokens.placeholder();
                    let placeholder = Arg::Bytes(placeholder.as_bytes());
                    args.extend([key_count(1), key, placeholder, ms_rounded_up(left)]);
                }
                AfterRelease::HandOver {
                    waiter_lease,
                    next_request: next,
                } => {
                    leaving_entry = queue_entry(tokens, waiter_lease, sharing);
                    joining_entry =
                        next.map(|(next, waiter)| queue_entry(next, waiter.lease, waiter.sharing));
                    let joining_entry = Arg::Bytes(joining_entry.as_deref().unwrap_or_default());
                    args.extend([
                        key_count(3),
                        key,
                        queue,
                        waiter_leases,
                        Arg::Bytes(&leaving_entry),
                    ]);
                    args.extend([joining_entry, waited_us(next.map(|(_, waiter)| waiter))]);
                }
                AfterRelease::Delete => return,
            }
            args.push(Arg::Int(holder_token_count as u64));
            args.extend(
                released_tokens
                    .iter()
                    .map(|token| Arg::Bytes(token.as_bytes())),
            );
            on_command(&args);
        }
        Action::Read { .. } => {}
    }
}

/// Returns a request's queue entry: `<waiter_lease_ms> <token>`, followed by `<max_holders>` for a shared lock. When the server hands the
/// lock over to this request, it writes `<token>` to the lock's key.
fn queue_entry(tokens: TokenFactory<'_>, lease: Duration, sharing: Sharing) -> Vec<u8> {
    let ms = lease.as_millis().to_string();
    let mut entry = [ms.as_bytes(), b" ", tokens.waiter_token().as_bytes()].concat();
    if sharing.is_shared() {
        entry.push(b' ');
        entry.extend(holder_limit(sharing).to_vec());
    }
    entry
}

/// Returns the maximum number of holders of a shared lock, or `*` for no limit.
fn holder_limit(sharing: Sharing) -> Arg<'static> {
    match sharing {
        Sharing::Unlimited => "*".into(),
        Sharing::Exclusive | Sharing::Limited(_) => Arg::Int(sharing.max_holders().into()),
    }
}

/// Returns how long a request has waited, in microseconds.
fn waited_us(waiter: Option<Waiter>) -> Arg<'static> {
    Arg::Int(waiter.map_or(0, |waiter| micros(waiter.waited)))
}

/// Returns a duration in whole milliseconds, rounded up.
fn ms_rounded_up(duration: Duration) -> Arg<'static> {
    Arg::Int(micros(duration).div_ceil(1000))
}
