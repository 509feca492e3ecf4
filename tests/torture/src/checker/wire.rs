//! Parses commands to find their effect on a lock. The parser is independent of the client's code.

use tenure_core::commands;
use tenure_core::internal::EXTEND_FENCE_COUNTER;
use tenure_sim::internal::ServerReply;

/// A command of the library.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockCommand<'a> {
    /// Writes `token` if the key does not exist.
    Acquire {
        key: &'a [u8],
        token: &'a [u8],
        ms: u64,
        is_fenced: bool,
    },
    /// Writes `new` if the key has `old`. This is a renewal, a rotation or a token replacement.
    /// `limit` is empty unless the lock is shared.
    Swap {
        key: &'a [u8],
        old: &'a [u8],
        new: &'a [u8],
        ms: u64,
        is_fenced: bool,
        limit: &'a [u8],
    },
    /// Deletes the key if it has `token`.
    Release { key: &'a [u8], token: &'a Vec<u8> },
    /// Like `Acquire`, but earlier waiters get the lock first. A refused request joins the queue
    /// with `entry`. `limit` is empty unless the lock is shared. The tokens of `earlier` attempts
    /// are removed from a shared lock.
    AcquireFair {
        key: &'a [u8],
        token: &'a [u8],
        ms: u64,
        entry: &'a [u8],
        waited_us: u64,
        is_fenced: bool,
        limit: &'a [u8],
        earlier: &'a [Vec<u8>],
    },
    /// Removes `entry` from the queue, and adds `next`, the next waiter of the same process. Hands
    /// the lock over if the key has one of `tokens`.
    HandOver {
        key: &'a [u8],
        entry: &'a [u8],
        next: &'a [u8],
        waited_us: u64,
        tokens: &'a [Vec<u8>],
    },
    /// Releases the lock if the key has one of `tokens`. The first tokens belong to the held lock,
    /// and are replaced with a placeholder for `ms`. The other tokens are deleted.
    KeepLocked {
        key: &'a [u8],
        ms: u64,
        tokens: &'a [Vec<u8>],
    },
    /// Writes a `record` of `once` with its TTL in milliseconds, or removes the record, if the key
    /// has `token`.
    ChangeResult {
        key: &'a [u8],
        token: &'a [u8],
        record: Option<(&'a [u8], u64)>,
    },
    /// Waits until `count` replicas have confirmed the writes of the connection.
    Wait { count: u64 },
    /// A command that changes no lock and no result.
    Harmless,
    /// A command that the library must not send.
    Unknown,
}

impl<'a> LockCommand<'a> {
    pub(super) fn parse(words: &'a [Vec<u8>]) -> LockCommand<'a> {
        let Some((name, args)) = words.split_first() else {
            return LockCommand::Unknown;
        };

        match (name.as_slice(), args) {
            (b"HELLO" | b"AUTH" | b"SELECT" | b"CLIENT" | b"PING" | b"INFO", _) => {
                LockCommand::Harmless
            }
            (b"CLUSTER" | b"ASKING" | b"SENTINEL" | b"SUBSCRIBE", _) => LockCommand::Harmless,
            (b"WAIT", [count, _]) => LockCommand::Wait {
                count: number(count),
            },
            (b"GET" | b"GETRANGE" | b"PTTL" | b"TYPE" | b"SCAN", _) => LockCommand::Harmless,
            (b"ZRANK" | b"ZRANGEBYSCORE" | b"TIME", _) => LockCommand::Harmless,

            // Plain commands that change a lock.
            (b"SET", [key, token, options @ ..]) => LockCommand::set(key, token, options),
            (b"DELEX", [key, ifeq, token]) if ifeq == b"IFEQ" => {
                LockCommand::Release { key, token }
            }
            (b"DELIFEQ", [key, token]) => LockCommand::Release { key, token },

            // Scripts. The word after the script is the number of its keys.
            (b"EVAL", [text, _, _]) if text == EXTEND_FENCE_COUNTER.as_bytes() => {
                LockCommand::Harmless
            }
            (b"EVAL", [text, one, args @ ..]) if one == b"1" => LockCommand::script(text, args),
            (b"EVALSHA", [sha, one, args @ ..]) if one == b"1" => LockCommand::script(sha, args),
            (b"EVAL" | b"EVALSHA", [script, two, key, result, token, rest @ ..])
                if two == b"2"
                    && is_script(script, &commands::CHANGE_RESULT)
                    && is_helper(result, key, "result") =>
            {
                let record = match rest {
                    [] => None,
                    [record, ms] => Some((&record[..], number(ms))),
                    _ => return LockCommand::Unknown,
                };
                LockCommand::ChangeResult { key, token, record }
            }
            (b"EVAL" | b"EVALSHA", [script, two, key, counter, args @ ..]) if two == b"2" => {
                LockCommand::acquire_fenced(script, key, counter, args)
            }
            (b"EVAL" | b"EVALSHA", [script, four, key, queue, alive, counter, args @ ..])
                if four == b"4" && is_script(script, &commands::ACQUIRE_FAIR) =>
            {
                let own = is_helper(queue, key, "queue") && is_helper(alive, key, "alive");
                match args {
                    [token, ms, entry, waited_us, floor, rest @ ..]
                        if own && is_helper(counter, key, "fence") =>
                    {
                        LockCommand::AcquireFair {
                            key,
                            token,
                            ms: number(ms),
                            entry,
                            waited_us: number(waited_us),
                            is_fenced: !floor.is_empty(),
                            limit: rest.get(1).map_or(&[], Vec::as_slice),
                            earlier: rest.get(2..).unwrap_or_default(),
                        }
                    }
                    _ => LockCommand::Unknown,
                }
            }
            (b"EVAL" | b"EVALSHA", [script, three, key, queue, alive, args @ ..])
                if three == b"3" && is_script(script, &commands::HAND_OVER) =>
            {
                let own = is_helper(queue, key, "queue") && is_helper(alive, key, "alive");
                match args {
                    [entry, next, waited_us, _, tokens @ ..] if own => LockCommand::HandOver {
                        key,
                        entry,
                        next,
                        waited_us: number(waited_us),
                        tokens,
                    },
                    _ => LockCommand::Unknown,
                }
            }
            _ => LockCommand::Unknown,
        }
    }

    fn set(key: &'a [u8], token: &'a [u8], options: &'a [Vec<u8>]) -> LockCommand<'a> {
        let mut words: [&[u8]; 5] = [b""; 5];
        let Some(known) = words.get_mut(..options.len()) else {
            return LockCommand::Unknown;
        };
        for (to, from) in known.iter_mut().zip(options) {
            *to = from;
        }
        match &*known {
            [b"NX", b"GET", b"PX", ms] | [b"NX", b"PX", ms] => LockCommand::Acquire {
                key,
                token,
                ms: number(ms),
                is_fenced: false,
            },
            [b"IFEQ", old, b"GET", b"PX", ms] | [b"IFEQ", old, b"PX", ms] => LockCommand::Swap {
                key,
                old,
                new: token,
                ms: number(ms),
                is_fenced: false,
                limit: b"",
            },
            _ => LockCommand::Unknown,
        }
    }

    fn script(script: &'a [u8], args: &'a [Vec<u8>]) -> LockCommand<'a> {
        let is = |known: &commands::Script| {
            script == known.text.as_bytes() || script == known.sha.as_bytes()
        };
        match args {
            [key, token, ms] if is(&commands::RENEW) => LockCommand::Swap {
                key,
                old: token,
                new: token,
                ms: number(ms),
                is_fenced: false,
                limit: b"",
            },
            [key, old, ms, new] if is(&commands::REPLACE_TOKEN) => LockCommand::Swap {
                key,
                old,
                new,
                ms: number(ms),
                is_fenced: false,
                limit: b"",
            },
            [key, old, ms, new, limit] if is(&commands::RENEW_SHARED) => LockCommand::Swap {
                key,
                old,
                new,
                ms: number(ms),
                is_fenced: false,
                limit,
            },
            [key, token] if is(&commands::RELEASE) => LockCommand::Release { key, token },
            [key, _, ms, _, tokens @ ..] if is(&commands::RELEASE_WITH_MIN_HOLD) => {
                LockCommand::KeepLocked {
                    key,
                    ms: number(ms),
                    tokens,
                }
            }
            _ => LockCommand::Unknown,
        }
    }

    /// Parses an attempt or a token replacement that asks for a fence.
    fn acquire_fenced(
        script: &'a [u8],
        key: &'a [u8],
        counter: &'a [u8],
        args: &'a [Vec<u8>],
    ) -> LockCommand<'a> {
        let is = [commands::ACQUIRE_FENCED.text, commands::ACQUIRE_FENCED.sha]
            .iter()
            .any(|one| one.as_bytes() == script);
        let own = [b"lock:{", key, b"}:fence"].concat() == counter;
        match args {
            [token, ms, _] if is && own => LockCommand::Acquire {
                key,
                token,
                ms: number(ms),
                is_fenced: true,
            },
            [new, ms, _, old] if is && own => LockCommand::Swap {
                key,
                old,
                new,
                ms: number(ms),
                is_fenced: true,
                limit: b"",
            },
            _ => LockCommand::Unknown,
        }
    }

    /// Returns the fence in `reply`, if there is one.
    pub(super) fn fence(&self, reply: &ServerReply) -> Option<u64> {
        match (self, reply) {
            (
                LockCommand::Acquire {
                    is_fenced: true, ..
                }
                | LockCommand::AcquireFair {
                    is_fenced: true, ..
                }
                | LockCommand::Swap {
                    is_fenced: true, ..
                },
                ServerReply::Int(fence @ 1..),
            ) => Some(fence.unsigned_abs()),
            _ => None,
        }
    }

    /// Returns whether `reply` shows that the server has written the token or the record.
    pub(super) fn wrote(&self, reply: &ServerReply) -> bool {
        match (self, reply) {
            (_, ServerReply::Ok | ServerReply::Int(1)) => true,
            _ if self.fence(reply).is_some() => true,
            (LockCommand::AcquireFair { .. }, _) => false,
            (
                LockCommand::Acquire {
                    is_fenced: true, ..
                }
                | LockCommand::Swap {
                    is_fenced: true, ..
                },
                _,
            ) => false,
            (LockCommand::Acquire { .. }, ServerReply::Null) => true,
            (LockCommand::Swap { old, .. }, ServerReply::Bulk(shown)) => shown == old,
            // The script failed after its write.
            (LockCommand::Swap { old, new, .. }, ServerReply::Error(text)) if old != new => {
                text.starts_with("ERR Error running script")
            }
            (LockCommand::ChangeResult { .. }, ServerReply::Error(text)) => {
                text.starts_with("ERR Error running script")
            }
            _ => false,
        }
    }
}

fn is_script(given: &[u8], script: &commands::Script) -> bool {
    given == script.text.as_bytes() || given == script.sha.as_bytes()
}

fn is_helper(helper: &[u8], key: &[u8], suffix: &str) -> bool {
    [b"lock:{", key, b"}:", suffix.as_bytes()].concat() == helper
}

/// Returns the label and the random part of a token. They are the same for all attempts of a
/// request.
pub(crate) fn secret(token: &[u8]) -> &[u8] {
    let token = token
        .splitn(4, |byte| *byte == b':')
        .nth(3)
        .unwrap_or(token);
    let end = token.iter().rposition(|byte| *byte == b'.');
    &token[..end.unwrap_or(token.len())]
}

/// Returns the random part of a [`secret`]. The queue entry of the request has the same random
/// part.
pub(super) fn random(secret: &[u8]) -> &[u8] {
    secret.rsplit(|byte| *byte == b'.').next().unwrap_or(secret)
}

/// Returns the label of a token.
pub(super) fn label(token: &[u8]) -> &[u8] {
    let owner = token.splitn(4, |byte| *byte == b':').nth(3);
    let owner = owner.unwrap_or_default();
    let end = owner.iter().position(|byte| *byte == b'.');
    &owner[..end.unwrap_or(owner.len())]
}

/// Returns the attempt number of a token.
pub(super) fn attempt(token: &[u8]) -> u64 {
    let start = token
        .iter()
        .rposition(|byte| *byte == b'.')
        .map_or(0, |at| at + 1);
    number(&token[start..])
}

pub(super) fn number(digits: &[u8]) -> u64 {
    std::str::from_utf8(digits)
        .ok()
        .and_then(|digits| digits.parse().ok())
        .unwrap_or(u64::MAX)
}
