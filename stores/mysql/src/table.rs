//! The rows of `tenure_locks`, and the parts that statements for all kinds of locks share.
//!
//! `tenure_locks` has a row for each recently used name. The row stays after the release because it contains the last fencing token. It is
//! deleted after a day. Times are Unix time in microseconds by the server's clock, at the start of the statement.
//!
//! The number of affected rows is not used. It depends on settings, and an upsert that changes nothing may count as one row.

use std::collections::HashSet;
use std::fmt;
use std::ops::Deref;
use std::time::Duration;

use mysql_async::Row;
use mysql_async::prelude::FromValue;
use tenure_client::engine::{Bytes, ServerClock, StoreError};
use tenure_core::names::{ALL_HOLDERS, Token};

use crate::connection::{BEGIN, MySqlConnection};

/// The server's clock at the start of the statement. `sysdate` would read the clock for each use, so that the same lease could appear both
/// valid and expired.
pub(crate) const NOW: &str = "timestampdiff(microsecond,'1970-01-01',utc_timestamp(6))";

/// Whether the server is a replica. An Aurora reader sets only the second variable. Servers show the values as numbers or as words.
pub(crate) const IS_READ_ONLY: &str = "(cast(@@global.read_only as char) not in ('0', 'OFF') or cast(@@global.innodb_read_only as char) not in ('0', 'OFF'))";

/// By how much a fencing token may be ahead of the clock: a day, in microseconds.
pub(crate) const DAY_US: u64 = 86_400_000_000;

/// The state of a key, as a [`Select`] returns it.
#[derive(Debug, Default)]
pub(crate) struct MySqlKeyRow {
    pub(crate) key: Bytes,
    /// The token, even if its lease has ended. `None` after a release. A shared lock has the token `*` here, and the tokens of its holders
    /// in another table.
    pub(crate) token: Option<Bytes>,
    pub(crate) until_us: i64,
    pub(crate) fence: i64,
    /// The marker of a forced release, from the column `note`.
    pub(crate) note: Option<Bytes>,
    /// The time of the server's clock.
    pub(crate) now_us: i64,
    /// Whether the request has got what its command is about: the lock, a share of it, or a place in the queue.
    pub(crate) is_own: bool,
    /// Whether it was the turn of the request. If no fencing token can be issued, the lock is not granted even then.
    pub(crate) is_turn: bool,
    /// Whether the request wanted to wait, but the queue was full.
    pub(crate) is_full: bool,
    /// Whether a waiter may be able to share the lock now.
    pub(crate) admits: bool,
    /// The token of an earlier waiter, which must be served before this request can get the lock.
    pub(crate) ahead: Option<Bytes>,
}

impl MySqlKeyRow {
    fn of(mut row: Row) -> MySqlKeyRow {
        let [is_own, is_turn, is_full, admits] = [6, 7, 8, 9].map(|at| number(&mut row, at) != 0);
        let [until_us, fence, now_us] = [2, 3, 5].map(|at| number(&mut row, at));
        let [key, token, note, ahead] =
            [0, 1, 4, 10].map(|at| bytes(&mut row, at).filter(|bytes| !bytes.is_empty()));
        MySqlKeyRow {
            key: key.unwrap_or_default(),
            token,
            until_us,
            fence,
            note,
            now_us,
            is_own,
            is_turn,
            is_full,
            admits,
            ahead,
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

    /// Returns how long the last token remains valid. `None` if there is none, or if it never expires. Only other programs write such a
    /// token.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        let left = unsigned(self.until_us.saturating_sub(self.now_us));
        (self.token.is_some() && self.until_us != i64::MAX).then(|| Duration::from_micros(left))
    }
}

/// The SQL expressions for the fields of a [`MySqlKeyRow`] that depend on the command. They can refer to the row `l` of `tenure_locks`.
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
            "select l.name, l.token, l.until_us, l.fence, if(l.note_until_us > {now}, l.note, null), {now},
              {is_own}, {is_turn}, {is_full}, {admits}, {ahead} from tenure_locks l where l.name in ({});",
            list(keys)
        )
    }
}

/// Returns statements that start a transaction and lock the rows of these keys.
///
/// The rows are locked in the order of their names, so that two clients cannot block each other. Later statements see all earlier changes,
/// and read the clock only now. Otherwise, a renewal that has stalled on an old connection could overwrite the expiry of a later renewal
/// with an earlier time.
pub(crate) fn begin<'a>(keys: impl IntoIterator<Item = &'a [u8]>) -> String {
    let keys = list(keys);
    format!(
        "{BEGIN}select count(*) into @locked from tenure_locks force index (primary) where name in ({keys}) for update;"
    )
}

/// A connection on which statements are executed, with a timeout for each message.
pub(crate) struct MySqlTable<'a> {
    pub(crate) connection: &'a mut MySqlConnection,
    pub(crate) clock: &'a ServerClock,
    pub(crate) timeout: Duration,
}

impl MySqlTable<'_> {
    /// Returns the keys whose rows another transaction has locked. Needs MySQL 8 or MariaDB 10.6.
    pub(crate) fn locked_rows(
        &mut self,
        keys: impl IntoIterator<Item: Deref<Target = [u8]>>,
    ) -> Result<HashSet<Bytes>, StoreError> {
        let rows = format!(
            "from tenure_locks force index (primary) where name in ({})",
            list(keys)
        );
        let sql = format!("select name, 0 {rows}; select name, 1 {rows} for update skip locked");
        let mut locked = HashSet::new();
        for mut row in self.query(sql)? {
            let key = bytes(&mut row, 0).unwrap_or_default();
            match number(&mut row, 1) {
                0 => locked.insert(key),
                _ => locked.remove(&key),
            };
        }
        Ok(locked)
    }

    /// Releases an exclusive lock by force. If `expected_token` is set, releases it only if it has this token. Returns the token.
    pub(crate) fn force_release(
        &mut self,
        key: &[u8],
        by: &[u8],
        expected_token: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        let (name, note) = (Hex(key), Hex(by));
        let expected_token =
            expected_token.map(|expected_token| format!(" and token = {}", Hex(expected_token)));
        let expected_token = expected_token.unwrap_or_default();
        // This update changes every row that it finds, so here the number of affected rows is reliable.
        let rows = self.query(format!(
            "{BEGIN}update tenure_locks set note = concat({note}, token),
              note_until_us = {NOW} + least(greatest(until_us - {NOW}, 60000000), 2592000000000), token = '', until_us = 0
            where name = {name} and until_us > {NOW} and left(token, 1) <> '*'{expected_token};
            select note from tenure_locks where row_count() > 0 and name = {name};
            commit"
        ))?;
        Ok(column(rows).next().map(|note| note[by.len()..].into()))
    }

    /// Returns the keys that begin with `start` and whose locks are held.
    pub(crate) fn list(&mut self, start: &[u8]) -> Result<Vec<Bytes>, StoreError> {
        let start = Hex(start);
        let rows = self.query(format!(
            "select name from tenure_locks where name >= {start} and left(name, length({start})) = {start} and until_us > {NOW}"
        ))?;
        Ok(column(rows).collect())
    }

    /// Executes a message in which only [`Select`] statements return rows.
    pub(crate) fn states(&mut self, sql: String) -> Result<Vec<MySqlKeyRow>, StoreError> {
        let states = Vec::from_iter(self.query(sql)?.into_iter().map(MySqlKeyRow::of));
        if let Some(state) = states.last() {
            self.clock.handle_reply(state.now_us);
        }
        Ok(states)
    }

    pub(crate) fn query(&mut self, sql: String) -> Result<Vec<Row>, StoreError> {
        self.clock.record_send_time();
        self.connection.query(self.timeout, sql)
    }
}

/// Formats bytes as a hexadecimal literal, so that nothing needs to be escaped.
pub(crate) struct Hex<'a>(pub(crate) &'a [u8]);

impl fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let digit = |digit: u8| char::from(DIGITS[usize::from(digit)]);
        let mut digits = String::with_capacity(2 * self.0.len());
        for byte in self.0 {
            digits.push(digit(byte >> 4));
            digits.push(digit(byte & 15));
        }
        write!(f, "x'{digits}'")
    }
}

/// Formats values for `in (..)`. An empty list becomes `null`, because `in ()` is not allowed.
pub(crate) fn list(values: impl IntoIterator<Item: Deref<Target = [u8]>>) -> String {
    let literals = Vec::from_iter(values.into_iter().map(|value| Hex(&value).to_string()));
    match literals.is_empty() {
        true => "null".to_owned(),
        false => literals.join(","),
    }
}

pub(crate) fn micros(span: Duration) -> i64 {
    i64::try_from(span.as_micros()).unwrap_or(i64::MAX / 4)
}

pub(crate) fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}

/// Limits a number, so that one can be added to it in SQL.
pub(crate) fn clamp(floor: u64) -> u64 {
    floor.min(i64::MAX as u64 - 1)
}

/// Returns the first column of all rows.
pub(crate) fn column(rows: Vec<Row>) -> impl Iterator<Item = Bytes> {
    rows.into_iter().filter_map(|mut row| bytes(&mut row, 0))
}

pub(crate) fn bytes(row: &mut Row, column: usize) -> Option<Bytes> {
    value::<Vec<u8>>(row, column).map(Bytes::from)
}

pub(crate) fn number(row: &mut Row, column: usize) -> i64 {
    value(row, column).unwrap_or(0)
}

pub(crate) fn value<T: FromValue>(row: &mut Row, column: usize) -> Option<T> {
    row.take_opt::<Option<T>, usize>(column)?.ok().flatten()
}

/// Runs a test on a new connection.
#[cfg(test)]
pub(crate) fn with_table(
    server: &tenure_databases::mysql::Server,
    test: impl FnOnce(&mut MySqlTable<'_>),
) {
    let (mut address, timeout) = (
        crate::Address::parse(&server.url()),
        Duration::from_secs(60),
    );
    let mut table = MySqlTable {
        connection: &mut MySqlConnection::open(&mut address, timeout).unwrap(),
        clock: &ServerClock::default(),
        timeout,
    };
    table.prepare(true).unwrap();
    test(&mut table);
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenure_databases::mysql::on_both;

    #[test]
    fn failed_transaction_of_a_frozen_client_does_not_keep_its_rows_locked() {
        on_both(|server| {
            with_table(server, |table| {
                server.sql("insert into tenure_locks (name) values ('a'), ('b')");
                let lock =
                    |name| format!("select 1 from tenure_locks where name = '{name}' for update");
                let mut other = server.session();
                other.sql(&format!("begin; {}", lock("b")));
                // The transaction locks `a`, and fails on `b`. Like a frozen client, this one never reads the error.
                table.timeout = Duration::from_millis(100);
                table
                    .query(begin([&b"a"[..], b"b"]) + "commit")
                    .unwrap_err();
                while server.sql("show global status like 'Innodb_row_lock_waits'") == ["0"] {}
                server.sql(&format!("set innodb_lock_wait_timeout = 30; {}", lock("a")));
            });
        });
    }
}
