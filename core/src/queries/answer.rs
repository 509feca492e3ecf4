//! The results of queries.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

use crate::names::{Token, TokenKind, escape_text};
use crate::record::{KeyInfo, QueueInfo};
use crate::store::Bytes;

/// The result of a successful query.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Answer {
    /// The holder of the lock. `None` if the lock is free.
    Inspected(Option<LockInfo>),
    /// The locks that are held.
    Listed(LockList),
    /// Information about the removed lock, without its fence and its TTL. `None` if there was
    /// nothing to remove.
    Removed(Option<LockInfo>),
    /// What the store reports about itself.
    StoreInfo(StoreFacts),
    /// The stored result of a lock. `None` if there is none.
    StoredResult(Option<Bytes>),
    /// The reply to a [`ResultChange`](super::ResultChange).
    ResultChanged(bool),
    /// Whether the server evicts keys.
    Eviction(super::Eviction),
    /// The result of a [fenced write](crate::Driver::fenced_write).
    Written(crate::fenced_write::WriteResult),
    /// The value of the [last fenced write](crate::Driver::fenced_read). `None` if there was none.
    Value(Option<Bytes>),
}

/// Information about the key of a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockInfo {
    /// The label of the holder, escaped. `None` if the key belongs to another program.
    pub label: Option<Box<str>>,
    /// When the lock was requested, as Unix time in milliseconds on the holder's clock. This time
    /// is for display only.
    pub requested_at_ms: Option<u64>,
    /// The time until the lease expires if the holder does not renew it. `None` if the key never
    /// expires, or if the time is not known.
    pub remaining: Option<Duration>,
    /// The fence of the holder. `None` if the holder has no fence, or if the store no longer knows
    /// the fence.
    pub fence: Option<u64>,
    /// Whether the lock was released, but stays taken until its minimum hold time ends.
    pub released_early: bool,
    /// For a shared lock, all holders except the one in `label`. Each entry is the holder's `label`
    /// and its `requested_at_ms`.
    pub other_holders: Vec<(Box<str>, Option<u64>)>,
    /// The waiters in the queue, the next one first. Each entry is the waiter's `label` and its
    /// `requested_at_ms`. Empty in a list.
    pub waiters: Vec<(Box<str>, Option<u64>)>,
    /// Whether the list of holders was cut. Redis and Valkey report at most 100.
    pub has_more_holders: bool,
    /// The same for the waiters.
    pub has_more_waiters: bool,
    /// The lowest limit among the holders. `None` if the lock is exclusive or has no limit, and in
    /// a list.
    pub limit: Option<u32>,
    /// Anything unusual about the key.
    pub warnings: Vec<Warning>,
}

/// Something unusual about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Warning {
    /// The key never expires. It may be another program's data, which a forced release can delete.
    NeverExpires,
    /// Another program wrote the key's value. The client does not show the value, because it may be
    /// confidential.
    ForeignValue,
    /// The value of the key is not a string, so nobody can acquire the lock. A shared lock also
    /// causes this warning if the user has no permission to read its holders.
    NotAString,
}

/// The locks that are held, sorted by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockList {
    /// The names, each with its holder.
    pub names: Vec<(Box<[u8]>, LockInfo)>,
    /// Whether there are more locks than the requested maximum.
    pub has_more: bool,
}

/// What a store reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreFacts {
    /// The facts as pairs of a name and a value, in the order in which the store reported them.
    /// Names and values are escaped.
    pub facts: Vec<(Box<str>, Box<str>)>,
    /// The clock of the store, as Unix time in microseconds.
    pub clock_us: Option<u64>,
    /// The facts that the store refused to report, as pairs of a name and an error message. Both
    /// are escaped.
    pub refused: Vec<(Box<str>, Box<str>)>,
}

/// The maximum number of `(name, value)` pairs in `StoreFacts::facts`. Any further pairs are
/// discarded.
const MAX_FACTS: usize = 1_000;

impl StoreFacts {
    /// Escapes the `(name, value)` pairs that the store has reported about itself, and appends them
    /// to `self.facts`.
    pub fn add_facts<'a>(&mut self, facts: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        let remaining_capacity = MAX_FACTS.saturating_sub(self.facts.len());
        let escaped = |text| escape_text(text).into();
        let facts = facts.map(|(name, value)| (escaped(name), escaped(value)));
        self.facts.extend(facts.take(remaining_capacity));
    }

    /// Records that the store refused a request for information. `section` is the name of an `INFO`
    /// section, or `TIME`. `text` is the store's error reply.
    pub(crate) fn record_info_error(&mut self, section: &str, text: &[u8]) {
        let text = escape_text(text).into();
        self.refused.push((section.into(), text));
    }
}

impl LockInfo {
    /// Returns the information that a token contains. It is enough to pass the first 256 bytes of
    /// the token. Pass `None` if the value of the key is not a string.
    pub fn of(token: Option<&[u8]>) -> LockInfo {
        let mut info = LockInfo::default();
        match token.map(Token::parse) {
            Some(Some(token)) => {
                info.label = Some(token.label.into());
                info.requested_at_ms = token.requested_at_ms;
                info.released_early = token.kind == TokenKind::MinHoldPlaceholder;
            }
            Some(None) => info.warnings.push(Warning::ForeignValue),
            None => info.warnings.push(Warning::NotAString),
        }
        info
    }

    /// Sets the waiters and the limit.
    pub(crate) fn set_queue(&mut self, queue: &QueueInfo) {
        let waiters = queue.waiters.iter().filter_map(|token| Token::parse(token));
        let waiters = waiters.map(|token| (token.label.into(), token.requested_at_ms));
        self.waiters = waiters.collect();
        self.limit = queue.limit;
    }

    /// Returns the information about a key that exists. If the key has no token, its value is not a
    /// string. The holders are listed in the order in which they requested the lock.
    pub(crate) fn of_key(mut key: KeyInfo, has_session_locks: bool) -> LockInfo {
        key.tokens
            .sort_by_key(|token| Token::parse(token)?.requested_at_ms);
        let mut tokens = key.tokens.iter().map(|token| &**token);
        let first = tokens.next();
        let mut info = LockInfo::of(first);
        let others = tokens.filter_map(Token::parse);
        let others = others.map(|token| (token.label.into(), token.requested_at_ms));
        info.other_holders = others.collect();
        // A token shows whether the holder has a fence, but does not contain the fence.
        let kind = first.and_then(Token::parse).map(|token| token.kind);
        info.fence = if kind == Some(TokenKind::Fenced) {
            key.fence
        } else {
            None
        };
        info.remaining = key.remaining;
        if key.remaining.is_none() && !has_session_locks {
            info.warnings.push(Warning::NeverExpires);
        }
        info
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Warning::NeverExpires => {
                "the key does not expire, so it may be data, which a forced release can delete"
            }
            Warning::ForeignValue => {
                "another program uses this key, which does not contain a token of Tenure"
            }
            Warning::NotAString => {
                "the key is not a string: another program uses it, or it is a shared lock that \
                 this user may not read"
            }
        })
    }
}
