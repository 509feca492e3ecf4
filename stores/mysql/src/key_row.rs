//! The state of a key, and the statement that selects it.

use std::time::Duration;

use mysql_async::Row;
use tenure_client::engine::Bytes;
use tenure_core::names::{ALL_HOLDERS, Token};

use crate::sql::{NOW, bytes, list, number, unsigned};

/// The state of a key, as a [`Select`] returns it.
#[derive(Debug, Default)]
pub(crate) struct MySqlKeyRow {
    pub(crate) key: Bytes,
    /// The token, even if its lease has ended. `None` after a release. A shared lock has the token
    /// `*` here, and the tokens of its holders in another table.
    pub(crate) token: Option<Bytes>,
    pub(crate) until_us: i64,
    pub(crate) fence: i64,
    /// The marker of a forced release, from the column `note`.
    pub(crate) note: Option<Bytes>,
    /// The time of the server's clock.
    pub(crate) now_us: i64,
    /// Whether the request has got what its command is about: the lock, a share of it, or a place
    /// in the queue.
    pub(crate) is_own: bool,
    /// Whether it was the turn of the request. If no fencing token can be issued, the lock is not
    /// granted even then.
    pub(crate) is_turn: bool,
    /// Whether the request wanted to wait, but the queue was full.
    pub(crate) is_full: bool,
    /// Whether a waiter may be able to share the lock now.
    pub(crate) admits: bool,
    /// The token of an earlier waiter, which must be served before this request can get the lock.
    pub(crate) ahead: Option<Bytes>,
}

impl MySqlKeyRow {
    pub(crate) fn of(mut row: Row) -> MySqlKeyRow {
        let mut text = |column| bytes(&mut row, column).filter(|bytes| !bytes.is_empty());
        MySqlKeyRow {
            key: text("name").unwrap_or_default(),
            token: text("token"),
            note: text("note"),
            ahead: text("ahead"),
            until_us: number(&mut row, "until_us"),
            fence: number(&mut row, "fence"),
            now_us: number(&mut row, "now_us"),
            is_own: number(&mut row, "is_own") != 0,
            is_turn: number(&mut row, "is_turn") != 0,
            is_full: number(&mut row, "is_full") != 0,
            admits: number(&mut row, "admits") != 0,
        }
    }

    /// Returns whether the lock is shared, or was shared until its leases ended.
    pub(crate) fn is_shared(&self) -> bool {
        let token = self.token.as_ref();
        token.is_some_and(|token| token.starts_with(ALL_HOLDERS))
    }

    pub(crate) fn is_held(&self) -> bool {
        self.until_us > self.now_us
    }

    pub(crate) fn has_token(&self, token: &Token) -> bool {
        self.token.as_deref() == Some(token.as_bytes())
    }

    /// Returns how long the last token remains valid. `None` if there is none, or if it never
    /// expires. Only other programs write such a token.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        let left = unsigned(self.until_us.saturating_sub(self.now_us));
        (self.token.is_some() && self.until_us != i64::MAX).then(|| Duration::from_micros(left))
    }
}

/// The SQL expressions for the fields of a [`MySqlKeyRow`] that depend on the command. They can
/// refer to the row `lock_row` of `tenure_locks`.
pub(crate) struct Select<'a> {
    pub(crate) now: &'a str,
    pub(crate) is_own: &'a str,
    pub(crate) is_turn: &'a str,
    pub(crate) is_full: &'a str,
    pub(crate) admits: &'a str,
    pub(crate) ahead: &'a str,
}

impl Select<'_> {
    /// Selects only what the row contains.
    pub(crate) const ROW: Select<'static> = Select {
        now: NOW,
        is_own: "0",
        is_turn: "0",
        is_full: "0",
        admits: "0",
        ahead: "null",
    };

    /// Returns the statement that reads these keys. It omits keys that have no row.
    pub(crate) fn of<'a>(&self, keys: impl IntoIterator<Item = &'a [u8]>) -> String {
        let Select {
            now,
            is_own,
            is_turn,
            is_full,
            admits,
            ahead,
        } = self;
        format!(
            "select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > {now}, lock_row.note, null) as note,
              {now} as now_us, {is_own} as is_own, {is_turn} as is_turn, {is_full} as is_full, {admits} as admits, {ahead} as ahead
              from tenure_locks lock_row where lock_row.name in ({});",
            list(keys)
        )
    }
}
