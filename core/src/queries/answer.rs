//! The results of queries.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

use super::Ttl;
use crate::names::{Token, TokenKind, escape_text};

/// The result of a successful query.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Answer {
    /// The holder of the lock. `None` if the lock is free.
    Inspected(Option<LockInfo>),
    /// The locks that are held.
    Listed(LockList),
    /// Information about the removed lock, without its fence and its TTL. `None` if there was nothing to remove.
    Removed(Option<LockInfo>),
    /// What the store reports about itself.
    StoreInfo(StoreFacts),
}

/// Information about the key of a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockInfo {
    /// The label of the holder, escaped. `None` if the key belongs to another program.
    pub label: Option<Box<str>>,
    /// When the lock was requested, as Unix time in milliseconds on the holder's clock. This time is for display only.
    pub requested_at_ms: Option<u64>,
    /// The time until the lease expires if the holder does not renew it. `None` if the key never expires, or if the time is not known.
    pub remaining: Option<Duration>,
    /// The fence of the holder. `None` if the holder has no fence, or if the store no longer knows the fence.
    pub fence: Option<u64>,
    /// Whether the lock was released, but stays taken until its minimum hold time ends.
    pub released_early: bool,
    /// For a shared lock, the labels of all holders except the one in `label`.
    pub other_holders: Vec<Box<str>>,
    /// The times at which the other holders requested the lock, in the same order as `other_holders`. Each entry is a Unix time in
    /// milliseconds on that holder's clock, and is for display only.
    pub other_holder_request_times_ms: Vec<Option<u64>>,
    /// Anything unusual about the key.
    pub warnings: Vec<Warning>,
}

/// Something unusual about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Warning {
    /// The key never expires. If its holder is gone, the lock stays taken until it is released by force.
    NeverExpires,
    /// Another program wrote the key's value. The client does not show the value, because it may be confidential.
    ForeignValue,
    /// The value of the key is not a string, so nobody can acquire the lock.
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
    /// The facts as pairs of a name and a value, in the order in which the store reported them. Names and values are escaped.
    pub facts: Vec<(Box<str>, Box<str>)>,
    /// The clock of the store, as Unix time in microseconds.
    pub clock_us: Option<u64>,
    /// The facts that the store refused to report, as pairs of a name and an error message. Both are escaped.
    pub refused: Vec<(Box<str>, Box<str>)>,
}

/// The maximum number of `(name, value)` pairs in `StoreFacts::facts`. Any further pairs are discarded.
const MAX_FACTS: usize = 1_000;

impl StoreFacts {
    /// Escapes the `(name, value)` pairs that the store has reported about itself, and appends them to `self.facts`.
    pub fn add_facts<'a>(&mut self, facts: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        let remaining_capacity = MAX_FACTS.saturating_sub(self.facts.len());
        let escaped = |text| escape_text(text).into();
        let facts = facts.map(|(name, value)| (escaped(name), escaped(value)));
        self.facts.extend(facts.take(remaining_capacity));
    }

    /// Records that the store refused a request for information. `section` is the name of an `INFO` section, or `TIME`. `text` is the
    /// store's error reply.
    pub(crate) fn record_info_error(&mut self, section: &str, text: &[u8]) {
        let text = escape_text(text).into();
        self.refused.push((section.into(), text));
    }
}

impl LockInfo {
    /// Returns the information that a token contains. It is enough to pass the first 256 bytes of the token. Pass `None` if the value of
    /// the key is not a string.
    pub fn of(token: Option<&[u8]>) -> LockInfo {
        let parsed = token.and_then(Token::parse);
        let kind = parsed.map(|parsed| parsed.kind);
        LockInfo {
            label: parsed.map(|parsed| parsed.label.into()),
            requested_at_ms: parsed.and_then(|parsed| parsed.requested_at_ms),
            remaining: None,
            // A token shows whether the holder has a fence, but does not contain the fence. Store 0 until `with_last_fence` sets the real
            // value.
            fence: (kind == Some(TokenKind::Fenced)).then_some(0),
            released_early: kind == Some(TokenKind::MinHoldPlaceholder),
            other_holders: Vec::new(),
            other_holder_request_times_ms: Vec::new(),
            warnings: match (token, kind) {
                (Some(_), Some(_)) => Vec::new(),
                (Some(_), None) => [Warning::ForeignValue].into(),
                (None, _) => [Warning::NotAString].into(),
            },
        }
    }

    /// Sets `fence` to `last_fence`. Does nothing if the holder did not request a fence.
    pub(super) fn with_last_fence(mut self, last_fence: Option<u64>) -> LockInfo {
        self.fence = self.fence.and(last_fence);
        self
    }

    pub(super) fn with_ttl_unless_gone(mut self, ttl: Ttl) -> Option<LockInfo> {
        match ttl {
            Ttl::KeyNotFound => return None,
            Ttl::NeverExpires => self.warnings.push(Warning::NeverExpires),
            Ttl::UntilSessionEnds => {}
            Ttl::Remaining(left) => self.remaining = Some(left),
        }
        Some(self)
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Warning::NeverExpires => "the key does not expire; if its holder is gone, release the lock by force",
            Warning::ForeignValue => "another program uses this key, which does not contain a token of Tenure",
            Warning::NotAString => {
                "another program uses this key, which is not a string; use another name for the lock"
            }
        })
    }
}
