//! The tables, and the statements for a single row. Each operation is one message, which changes the row and then reads it.
//!
//! `tenure_locks` has a row for each recently used name. The row stays after the release because it contains the last fencing token. It is
//! deleted after a day. Times are Unix time in microseconds by the server's clock, at the start of the statement.
//!
//! The number of affected rows is not used. It depends on settings, and an upsert that changes nothing may count as one row.

use std::array;
use std::collections::HashSet;
use std::fmt;
use std::time::Duration;

use mysql_async::Row;
use mysql_async::prelude::FromValue;
use tenure_client::StoreFault;
use tenure_client::engine::{Bytes, ServerClock, StoreError};
use tenure_core::names::ALL_HOLDERS;

use crate::connection::{BEGIN, MySqlConnection};
use crate::error;

/// The statements that create the tables of this store. [`open`](crate::open) executes them if the tables are missing. If the user of your
/// program may not create tables, execute them yourself.
///
/// The statements also upgrade the tables of an earlier version without shared locks. That version can still use the tables. It needs the
/// column `slot`, which is always 0.
pub const CREATE_TABLES: &str = "\
create table if not exists tenure_locks (
  name varbinary(1400) not null, slot int not null default 0, token varbinary(400) not null default '',
  until_us bigint not null default 0, fence bigint not null default 0,
  note varbinary(800) not null default '', note_until_us bigint not null default 0,
  primary key (name)) engine=innodb row_format=dynamic;
create table if not exists tenure_queue (
  name varbinary(1400) not null, token varbinary(400) not null,
  came_us bigint not null, alive_us bigint not null, lease_us bigint not null, most int unsigned not null default 1,
  primary key (name, token)) engine=innodb row_format=dynamic;
set @upgrade = (select if(count(*), 'do 0', 'alter table tenure_queue add column most int unsigned not null default 1')
  from information_schema.columns where table_schema = database() and table_name = 'tenure_queue' and column_name = 'most');
prepare tenure_upgrade from @upgrade;
execute tenure_upgrade;
deallocate prepare tenure_upgrade;
create table if not exists tenure_holders (
  name varbinary(1400) not null, token varbinary(400) not null,
  until_us bigint not null, most int unsigned not null,
  primary key (name, token), key (name, until_us)) engine=innodb row_format=dynamic;
create table if not exists tenure_transactions (slot smallint unsigned not null, primary key (slot)) engine=innodb;
insert ignore into tenure_transactions
  select s.slot from (select a.i + b.i * 4 + c.i * 16 + d.i * 64 + e.i * 256 + f.i * 1024 + g.i * 4096 as slot
    from (select 0 i union select 1 union select 2 union select 3) a
    join (select 0 i union select 1 union select 2 union select 3) b
    join (select 0 i union select 1 union select 2 union select 3) c
    join (select 0 i union select 1 union select 2 union select 3) d
    join (select 0 i union select 1 union select 2 union select 3) e
    join (select 0 i union select 1 union select 2 union select 3) f
    join (select 0 i union select 1 union select 2 union select 3) g) s
  left join tenure_transactions t on t.slot = s.slot where t.slot is null;";

/// The server's clock at the start of the statement. `sysdate` would read the clock for each use, so that the same lease could appear both
/// valid and expired.
pub(crate) const NOW: &str = "timestampdiff(microsecond,'1970-01-01',utc_timestamp(6))";

/// Whether the server is a replica. An Aurora reader sets only the second variable. Servers show the values as numbers or as words.
pub(crate) const IS_READ_ONLY: &str = "(cast(@@global.read_only as char) not in ('0', 'OFF') or cast(@@global.innodb_read_only as char) not in ('0', 'OFF'))";

/// By how much a fencing token may be ahead of the clock: a day, in microseconds.
pub(crate) const DAY_US: u64 = 86_400_000_000;

/// Session settings that the statements rely on. A statement waits up to 1 s for a locked row, a locked table or a backup.
///
/// With another `completion_type`, `commit` could start a new transaction. Later renewals would then succeed without being committed.
/// `net_write_timeout` ends a transaction whose client has stopped reading, so that its rows do not stay locked.
const SETTINGS: &str = "set session transaction isolation level read committed;
set session autocommit = 1, completion_type = 0, sql_mode = 'STRICT_ALL_TABLES', innodb_lock_wait_timeout = 1, wait_timeout = 2147483,
  lock_wait_timeout = 1, net_write_timeout = 2, sql_safe_updates = 0, sql_select_limit = 18446744073709551615;";

/// Selects the tables of Tenure that this user can see.
const FROM_TABLES: &str = "from information_schema.tables
  where table_schema = database() and table_name in ('tenure_locks', 'tenure_holders', 'tenure_queue', 'tenure_transactions')";

/// The state of a key, as its row describes it.
#[derive(Debug, Default)]
pub(crate) struct MySqlKeyRow {
    /// The token, even if its lease has ended. `None` after a release. A shared lock has the token `*` here, and the tokens of its holders
    /// in another table.
    pub(crate) token: Option<Bytes>,
    pub(crate) until_us: i64,
    pub(crate) fence: i64,
    /// The marker of a forced release, from the column `note`.
    pub(crate) note: Option<Bytes>,
    /// The time of the server's clock.
    pub(crate) now_us: i64,
}

impl MySqlKeyRow {
    /// Reads the columns that [`columns`] selects, starting at the column `first`.
    pub(crate) fn of(row: &mut Row, first: usize) -> MySqlKeyRow {
        let full = |bytes: &Bytes| !bytes.is_empty();
        MySqlKeyRow {
            token: bytes(row, first).filter(full),
            until_us: number(row, first + 1),
            fence: number(row, first + 2),
            note: bytes(row, first + 3).filter(full),
            now_us: number(row, first + 4),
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
}

/// Returns the columns of a [`MySqlKeyRow`], for a row `l` of `tenure_locks`. `now` is a column or variable that contains the time.
pub(crate) fn columns(now: &str) -> String {
    format!("l.token, l.until_us, l.fence, if(l.note_until_us > {now}, l.note, null), {now}")
}

/// A connection on which statements are executed, with a timeout for each.
pub(crate) struct MySqlTable<'a> {
    pub(crate) connection: &'a mut MySqlConnection,
    pub(crate) clock: &'a ServerClock,
    pub(crate) timeout: Duration,
}

impl MySqlTable<'_> {
    /// Sets up the session, and creates the tables if they are missing.
    pub(crate) fn prepare(&mut self) -> Result<(), StoreError> {
        if !self.set_up_session()? {
            // Another client may be creating them now, which can take a while.
            self.query(format!(
                "set session innodb_lock_wait_timeout = 50, lock_wait_timeout = 50;{CREATE_TABLES}"
            ))?;
            self.set_up_session()?;
        }
        // Leases do not need these rows, so only a broken connection is an error.
        match self.fill_transaction_table() {
            Err(error) if error.fault == StoreFault::Io => Err(error),
            _ => Ok(()),
        }
    }

    /// Inserts the rows for transaction locks if there are none. The client that created the table may have been interrupted.
    fn fill_transaction_table(&mut self) -> Result<(), StoreError> {
        if self
            .query("select 1 from tenure_transactions limit 1".to_owned())?
            .is_empty()
        {
            let last_statement = CREATE_TABLES.rsplit(";\n").next().unwrap_or_default();
            self.query(last_statement.to_owned())?;
        }
        Ok(())
    }

    /// Applies the settings, and checks the server and the existing tables. Returns whether all tables exist.
    fn set_up_session(&mut self) -> Result<bool, StoreError> {
        let mut rows = self.query(format!(
            "{SETTINGS}select {IS_READ_ONLY}, {NOW}, count(*), count(nullif(engine, 'InnoDB')) {FROM_TABLES}"
        ))?;
        let row = rows.first_mut().ok_or_else(error::closed)?;
        if number(row, 0) != 0 {
            return Err(error::read_only());
        }
        self.clock.handle_reply(number(row, 1));
        if number(row, 3) > 0 {
            let text = "use the storage engine InnoDB for the tables of Tenure; other engines may not lock rows";
            return Err(StoreError::new(StoreFault::Unusable, text));
        }
        Ok(number(row, 2) == 4)
    }

    /// Returns the keys whose rows exist and are not locked by another transaction. Needs MySQL 8 or MariaDB 10.6.
    pub(crate) fn unlocked_rows(&mut self, keys: &[&[u8]]) -> Result<HashSet<Bytes>, StoreError> {
        let keys = list(keys.iter().copied());
        let sql =
            format!("select name from tenure_locks where name in ({keys}) for update skip locked");
        Ok(column(self.query(sql)?).collect())
    }

    /// Returns whether another transaction has locked the row of a key. Needs MySQL 8 or MariaDB 10.6.
    pub(crate) fn is_row_locked(&mut self, key: &[u8]) -> Result<bool, StoreError> {
        let row = format!("from tenure_locks where name = {}", Hex(key));
        let rows = self.query(format!(
            "select count(*) into @unlocked {row} for update skip locked; select 1 {row} and @unlocked = 0"
        ))?;
        Ok(!rows.is_empty())
    }

    pub(crate) fn read(&mut self, key: &[u8]) -> Result<MySqlKeyRow, StoreError> {
        self.state(read(key))
    }

    /// Writes the token if the key is free. Returns the new state of the key.
    pub(crate) fn acquire(
        &mut self,
        key: &[u8],
        token: &[u8],
        ttl: Duration,
        floor: Option<u64>,
    ) -> Result<MySqlKeyRow, StoreError> {
        let (name, new, ttl) = (Hex(key), Hex(token), micros(ttl));
        // MySQL executes the assignments in order. The first one decides, and the others depend on its result. `greatest` keeps a
        // delayed copy of this statement from shortening the lease.
        let insert = match floor.map(clamp) {
            None => format!(
                "insert into tenure_locks (name, token, until_us) values ({name}, {new}, {NOW} + {ttl})
                on duplicate key update token = if(until_us <= {NOW}, {new}, token),
                  until_us = if(token = {new}, greatest(until_us, {NOW} + {ttl}), until_us)"
            ),
            Some(floor) => format!(
                "insert into tenure_locks (name, token, until_us, fence)
                select {name}, {new}, {NOW} + {ttl}, greatest({NOW}, {floor} + 1) from dual where {floor} <= {NOW} + {DAY_US}
                on duplicate key update token = if(until_us <= {NOW} and fence <= {NOW} + {DAY_US}, {new}, token),
                  fence = if(token = {new}, greatest(fence + 1, {NOW}, {floor} + 1), fence),
                  until_us = if(token = {new}, greatest(until_us, {NOW} + {ttl}), until_us)"
            ),
        };
        self.state(format!("{insert};{}", read(key)))
    }

    /// Replaces the token `old` by `new`, if the key has it. Returns the new state of the key.
    pub(crate) fn swap(
        &mut self,
        key: &[u8],
        [old, new]: [&[u8]; 2],
        ttl: Duration,
        floor: Option<u64>,
    ) -> Result<MySqlKeyRow, StoreError> {
        let (name, old, new, ttl) = (Hex(key), Hex(old), Hex(new), micros(ttl));
        let (fence, fence_ok) = match floor.map(clamp) {
            None => Default::default(),
            Some(floor) => (
                format!(", fence = greatest(fence + 1, {NOW}, {floor} + 1)"),
                format!(" and greatest(fence, {floor}) <= {NOW} + {DAY_US}"),
            ),
        };
        self.state(format!(
            "{}update tenure_locks set token = {new}, until_us = {NOW} + {ttl}{fence}
            where name = {name} and token = {old}{fence_ok};{};commit",
            begin_renewal([key].into_iter()),
            read(key)
        ))
    }

    /// Renews each of these locks. Returns the tokens of those that are still held.
    pub(crate) fn renew(&mut self, locks: &[MySqlRenewal]) -> Result<HashSet<Bytes>, StoreError> {
        let keys = || locks.iter().map(|lock| &*lock.key);
        let tokens = list(locks.iter().map(|lock| &*lock.token));
        let among = format!("name in ({}) and token in ({tokens})", list(keys()));
        let (begin, ttl) = (begin_renewal(keys()), ttl_by_token(locks));
        let rows = self.query(format!(
            "{begin}update tenure_locks set until_us = {NOW} + {ttl} where {among};
            select token from tenure_locks where {among};commit"
        ))?;
        Ok(column(rows).collect())
    }

    /// Releases a key that has one of `tokens`. If the token is one of the first `holder_token_count`, it belongs to a holder. Then
    /// the key can keep a placeholder for some time, as `keep` says. Returns the state of the key before the release.
    pub(crate) fn release(
        &mut self,
        key: &[u8],
        (tokens, holder_token_count): (&[Bytes], usize),
        keep: Option<(&[u8], Duration)>,
    ) -> Result<MySqlKeyRow, StoreError> {
        let held = &tokens[..holder_token_count.min(tokens.len())];
        let set = match keep {
            Some((placeholder, rest)) if !held.is_empty() => {
                let (held, placeholder) =
                    (list(held.iter().map(|token| &**token)), Hex(placeholder));
                format!(
                    "token = if(token in ({held}), {placeholder}, ''), until_us = if(token = '', 0, {NOW} + {})",
                    micros(rest)
                )
            }
            _ => "token = '', until_us = 0".to_owned(),
        };
        // While the lease lasts, no other client changes the row between the two statements.
        self.state(format!(
            "{};update tenure_locks set {set} where name = {} and token in ({})",
            read(key),
            Hex(key),
            list(tokens.iter().map(|token| &**token)),
        ))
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

    /// Returns the states of these keys in the order of their names, and whether the condition `admits` is true for them. Omits keys that
    /// have no row.
    pub(crate) fn inspect(
        &mut self,
        keys: &[&[u8]],
        admits: &str,
    ) -> Result<Vec<(Bytes, MySqlKeyRow, bool)>, StoreError> {
        let (columns, keys) = (columns(NOW), list(keys.iter().copied()));
        let rows = self.query(format!(
            "select l.name, {admits}, {columns} from tenure_locks l where l.name in ({keys})"
        ))?;
        let read = |mut row| {
            let admits = number(&mut row, 1) != 0;
            Some((bytes(&mut row, 0)?, MySqlKeyRow::of(&mut row, 2), admits))
        };
        Ok(rows.into_iter().filter_map(read).collect())
    }

    pub(crate) fn list(&mut self, start: &[u8]) -> Result<Vec<Bytes>, StoreError> {
        let start = Hex(start);
        let rows = self.query(format!(
            "select name from tenure_locks where name >= {start} and left(name, length({start})) = {start}
              and until_us > {NOW} order by name"
        ))?;
        Ok(column(rows).collect())
    }

    /// Returns the version of the server, and the settings that determine whether a crash can lose locks.
    pub(crate) fn facts(&mut self) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let facts = ["version", "innodb_flush_log_at_trx_commit", "sync_binlog"];
        let columns = facts.map(|fact| format!("cast(@@global.{fact} as char)"));
        let mut rows = self.query(format!("select {}", columns.join(", ")))?;
        let value = |at| bytes(rows.first_mut()?, at);
        let values = (0..facts.len()).map(value);
        let may_delete: &[u8] = if self.may_delete() { b"yes" } else { b"no" };
        let named = facts.iter().zip(values);
        Ok(named
            .filter_map(|(fact, value)| Some((fact.as_bytes().into(), value?)))
            .chain([
                ("may_delete".into(), may_delete.into()),
                ("encryption".into(), self.connection.encryption.into()),
            ])
            .collect())
    }

    /// Returns `false` if the server says that the user has no permission to delete rows. Deletes nothing.
    fn may_delete(&mut self) -> bool {
        let tables = ["tenure_locks", "tenure_holders", "tenure_queue"];
        let statements = tables.map(|table| format!("explain delete from {table} where false"));
        let result = self.query(statements.join(";"));
        !result.is_err_and(|error| error.fault == StoreFault::Denied)
    }

    /// Deletes rows that are no longer needed. By then, the clock yields higher fencing tokens than the deleted ones.
    pub(crate) fn sweep(&mut self) -> Result<(), StoreError> {
        let sql = format!(
            "delete from tenure_queue where alive_us <= {NOW};
            delete from tenure_holders where until_us < {NOW} - {DAY_US};
            delete from tenure_locks where greatest(until_us, fence, note_until_us) < {NOW} - {DAY_US}"
        );
        self.query(sql).map(drop)
    }

    /// Executes a message whose last row is a [`MySqlKeyRow`].
    pub(crate) fn state(&mut self, sql: String) -> Result<MySqlKeyRow, StoreError> {
        let mut rows = self.query(sql)?;
        let state = rows.first_mut().map(|row| MySqlKeyRow::of(row, 0));
        let state = state.unwrap_or_default();
        self.clock.handle_reply(state.now_us);
        Ok(state)
    }

    /// Executes a message like [`state`](Table::state). Its last row begins with `N` boolean columns.
    pub(crate) fn flags<const N: usize>(
        &mut self,
        sql: String,
    ) -> Result<(MySqlKeyRow, [bool; N]), StoreError> {
        let mut rows = self.query(sql)?;
        let row = rows.first_mut().ok_or_else(error::closed)?;
        let state = MySqlKeyRow::of(row, N);
        self.clock.handle_reply(state.now_us);
        Ok((state, array::from_fn(|at| number(row, at) != 0)))
    }

    pub(crate) fn query(&mut self, sql: String) -> Result<Vec<Row>, StoreError> {
        self.clock.record_send_time();
        self.connection.query(self.timeout, sql)
    }
}

/// A lock that is to be renewed.
pub(crate) struct MySqlRenewal {
    pub(crate) key: Bytes,
    pub(crate) token: Bytes,
    pub(crate) ttl: Duration,
}

/// Returns statements that start a transaction and lock the rows of these keys, in the order of their names.
///
/// A renewal must read the clock after it has locked its row. Otherwise, a renewal that has stalled on an old connection could overwrite
/// the expiry of a later renewal with an earlier time.
pub(crate) fn begin_renewal<'a>(keys: impl Iterator<Item = &'a [u8]>) -> String {
    let keys = list(keys);
    format!(
        "{BEGIN}select count(*) into @locked from tenure_locks force index (primary) where name in ({keys}) for update;"
    )
}

/// Returns an SQL expression for the TTL of a row in microseconds. The `token` of the row must belong to one of these renewals.
pub(crate) fn ttl_by_token(renewals: &[MySqlRenewal]) -> String {
    let mut renewals: Vec<&MySqlRenewal> = renewals.iter().collect();
    renewals.sort_unstable_by_key(|renewal| renewal.ttl);
    let groups = renewals.chunk_by(|one, other| one.ttl == other.ttl);
    let cases = groups.map(|group| {
        let tokens = list(group.iter().map(|renewal| &*renewal.token));
        format!("when token in ({tokens}) then {} ", micros(group[0].ttl))
    });
    format!("case {}end", cases.collect::<String>())
}

/// Returns the statement that reads a [`MySqlKeyRow`]. It returns a row even if the key has none.
fn read(key: &[u8]) -> String {
    let (columns, name) = (columns("c.us"), Hex(key));
    format!("select {columns} from (select {NOW} us) c left join tenure_locks l on l.name = {name}")
}

/// Formats bytes as a hexadecimal literal, so that nothing needs to be escaped.
pub(crate) struct Hex<'a>(pub(crate) &'a [u8]);

impl fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let digit = |digit: u8| char::from(DIGITS[usize::from(digit)]);
        f.write_str("x'")?;
        for byte in self.0 {
            write!(f, "{}{}", digit(byte >> 4), digit(byte & 15))?;
        }
        f.write_str("'")
    }
}

/// Formats values for `in (..)`. An empty list becomes `null`, because `in ()` is not allowed.
pub(crate) fn list<'a>(values: impl Iterator<Item = &'a [u8]>) -> String {
    let literals: Vec<String> = values.map(|value| Hex(value).to_string()).collect();
    match literals.is_empty() {
        true => "null".to_owned(),
        false => literals.join(","),
    }
}

pub(crate) fn micros(span: Duration) -> i64 {
    i64::try_from(span.as_micros()).unwrap_or(i64::MAX / 4)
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

#[cfg(test)]
mod tests {
    use super::*;
    use tenure_databases::mysql::on_both;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn sweep_deletes_rows_that_are_no_longer_needed() {
        on_both(|server| {
            let mut url = crate::Address::parse(&server.url());
            let mut table = MySqlTable {
                connection: &mut MySqlConnection::open(&mut url, TIMEOUT).unwrap(),
                clock: &ServerClock::default(),
                timeout: TIMEOUT,
            };
            table.prepare().unwrap();
            for (key, floor) in [("held", None), ("free", None), ("fenced", Some(0))] {
                table
                    .acquire(key.as_bytes(), b"me", TIMEOUT, floor)
                    .unwrap();
            }
            for key in [b"free".as_slice(), b"fenced"] {
                let tokens = ["me".into()];
                table.release(key, (&tokens, 1), None).unwrap();
            }
            table.sweep().unwrap();
            let rows = "select cast(name as char) from tenure_locks order by name";
            // Its next holder must get a higher fencing token.
            assert_eq!(server.sql(rows), ["fenced", "held"]);
            server.sql("update tenure_locks set fence = fence - 90000000000 where fence > 0");
            table.sweep().unwrap();
            assert_eq!(server.sql(rows), ["held"]);
        });
    }

    #[test]
    fn failed_renewal_of_a_frozen_client_does_not_keep_its_rows_locked() {
        on_both(|server| {
            let mut url = crate::Address::parse(&server.url());
            let mut table = MySqlTable {
                connection: &mut MySqlConnection::open(&mut url, TIMEOUT).unwrap(),
                clock: &ServerClock::default(),
                timeout: TIMEOUT,
            };
            table.prepare().unwrap();
            let renewals = [b"a", b"b"].map(|key| {
                table.acquire(key, b"me", TIMEOUT, None).unwrap();
                MySqlRenewal {
                    key: key.as_slice().into(),
                    token: "me".into(),
                    ttl: TIMEOUT,
                }
            });
            let lock =
                |name| format!("select 1 from tenure_locks where name = '{name}' for update");
            let mut other = server.session();
            other.sql(&format!("begin; {}", lock("b")));
            // The renewal locks `a`, and fails on `b`. Like a frozen client, this one never reads the error.
            table.timeout = Duration::from_millis(100);
            table.renew(&renewals).unwrap_err();
            while server.sql("show global status like 'Innodb_row_lock_waits'") == ["0"] {}
            server.sql(&format!("set innodb_lock_wait_timeout = 30; {}", lock("a")));
        });
    }
}
