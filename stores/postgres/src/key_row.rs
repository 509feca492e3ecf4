//! The row of a lock in `tenure_locks`, and what it means for a request.

use std::time::Duration;

use tenure_client::engine::{Bytes, Command, KeyHolder, KeyState, Reply};
use tenure_core::fence;
use tenure_core::names::{ALL_HOLDERS, Token};
use tokio_postgres::SimpleQueryRow;

use crate::decode::{hex, integer, unsigned};

/// The columns that `PostgresKeyRow` reads. The statement needs a table `clock`.
#[rustfmt::skip]
macro_rules! state {
    ($row:literal) => {
        concat!(
            "encode(", $row, ".token, 'hex') as token, ", $row, ".until_us, ", $row, ".fence,
      encode(case when ", $row, ".note_until_us > clock.now_us then ", $row, ".note end, 'hex') as note, clock.now_us"
        )
    };
}
pub(crate) use state;

/// The state of a key, as its row describes it.
#[derive(Debug)]
pub(crate) struct PostgresKeyRow {
    /// The token, even if its lease has ended.
    token: Option<Bytes>,
    until_us: i64,
    pub(crate) fence: u64,
    /// The marker of a forced release, from the column `note`.
    pub(crate) note: Option<Bytes>,
    /// The time of the server's clock.
    now_us: i64,
}

impl PostgresKeyRow {
    pub(crate) fn of(row: &SimpleQueryRow) -> PostgresKeyRow {
        PostgresKeyRow {
            token: hex(row.get("token")),
            until_us: integer(row.get("until_us")),
            fence: unsigned(integer(row.get("fence"))),
            note: hex(row.get("note")),
            now_us: integer(row.get("now_us")),
        }
    }

    pub(crate) fn is_held(&self) -> bool {
        self.until_us > self.now_us
    }

    pub(crate) fn has_token(&self, token: &Token) -> bool {
        self.token.as_deref() == Some(token.as_bytes())
    }

    fn is_shared(&self) -> bool {
        let token = self.token.as_deref();
        token.is_some_and(|token| token.starts_with(ALL_HOLDERS))
    }

    /// Returns how long the token remains valid. `None` if the row shows no end: another program
    /// wrote the token, or `plain::READ` found the caller among the holders of a shared lock.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        let left = unsigned(self.until_us.saturating_sub(self.now_us));
        (self.until_us != i64::MAX).then(|| Duration::from_micros(left))
    }

    /// Describes the lock for the owner of its token. A token whose lease has ended still counts,
    /// because nobody has replaced it.
    pub(crate) fn for_holder(self) -> KeyState {
        let is_shared = self.is_shared();
        let remaining = if self.token.is_some() && !is_shared {
            self.remaining()
        } else {
            None
        };
        KeyState {
            remaining,
            force_release_marker: self.note,
            ..KeyState::new(match self.token {
                Some(_) if is_shared => KeyHolder::SharedHolders,
                Some(token) => KeyHolder::Token(token),
                None => KeyHolder::Nobody,
            })
        }
    }

    /// Describes the lock for a request that wants to acquire it.
    pub(crate) fn for_other(mut self) -> KeyState {
        if !self.is_held() {
            self.token = None;
        }
        self.for_holder()
    }

    /// Describes the lock for a request whose token it no longer has. If the request shares the
    /// lock, the other holders do not matter.
    pub(crate) fn for_former_holder(mut self, command: &Command<'_>) -> KeyState {
        if self.is_shared() && command.sharing.is_shared() {
            self.token = None;
        }
        self.for_other()
    }

    /// Returns the reply if the lock is free but no fencing token can be issued. `None` if one can
    /// be issued.
    pub(crate) fn fence_error(&self, floor: Option<u64>) -> Option<Reply> {
        let fence = fence::new_fence(unsigned(self.now_us), Some(self.fence), floor?);
        fence.err().map(Reply::from)
    }
}
