//! The tables, and the statements for single rows. Each statement is one round trip and one transaction.
//!
//! `tenure_locks` has a row for each recently used name. The row stays after the release because it contains the last fencing token. It is
//! deleted after a day. `tenure_holders` contains the holders of shared locks: see [`shared`](crate::shared). Times are Unix time in
//! microseconds by the server's clock, at the start of the statement.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::engine::{Bytes, ServerClock, StoreError};
use tenure_core::names::ALL_HOLDERS;
use tokio_postgres::Row;
use tokio_postgres::types::{ToSql, Type};

use crate::connection::{Param, PostgresConnection};
use crate::error;

/// The statements that create the tables. Execute them if Tenure may not create tables in your database.
///
/// The user of your program needs `select`, `insert`, `update` and `delete` on these tables.
///
/// The statements also upgrade the tables of an earlier version without shared locks. That version can still use the tables. It needs the
/// column `slot`, which is always 0.
pub const CREATE_TABLES: &str = "\
create table if not exists tenure_locks (
  key bytea not null, slot int not null default 0, token bytea, until_us bigint not null default 0,
  fence bigint not null default 0, note bytea, note_until_us bigint not null default 0,
  primary key (key, slot)) with (fillfactor = 50);
create table if not exists tenure_holders (
  key bytea not null, token bytea not null, until_us bigint not null, most bigint not null,
  primary key (key, token));
create index if not exists tenure_holders_until on tenure_holders (key, until_us);
create table if not exists tenure_queue (
  key bytea not null, token bytea not null, came_us bigint not null, alive_us bigint not null, lease_us bigint not null,
  most bigint not null default 1, primary key (key, token));
do $$ begin
  if not exists (select from pg_attribute where attrelid = 'tenure_queue'::regclass and attname = 'most') then
    alter table tenure_queue add column most bigint not null default 1;
  end if;
end $$;";

/// The oldest supported version. It is the first that has `as materialized`.
const MIN_VERSION: i32 = 120_000;

macro_rules! now {
    () => {
        "(extract(epoch from statement_timestamp()) * 1000000)::bigint"
    };
}
pub(crate) use now;

/// The time at which this expression is evaluated. Renewals use it instead of the start of the statement. Otherwise, a renewal that has
/// stalled on an old connection could overwrite the expiry of a later renewal with an earlier time.
macro_rules! write_time {
    () => {
        "(extract(epoch from clock_timestamp()) * 1000000)::bigint"
    };
}
pub(crate) use write_time;

/// The condition that the lock of this row is shared: see [`shared`](crate::shared).
macro_rules! is_shared {
    ($row:literal) => {
        concat!("substr(", $row, ".token, 1, 1) = '*'")
    };
}
pub(crate) use is_shared;

/// The start of a statement. It reads the time, and sets how long to wait for a row that another transaction has locked.
macro_rules! start {
    ($lock_timeout:literal) => {
        concat!(
            "with c as materialized (select ",
            now!(),
            " us, set_config('lock_timeout', ",
            $lock_timeout,
            ", true))"
        )
    };
}

/// A day in microseconds. A fencing token may be ahead of the clock by this much.
macro_rules! day {
    () => {
        "86400000000"
    };
}

/// The columns of a row that `PostgresKeyRow` reads.
macro_rules! state {
    ($row:literal) => {
        concat!(
            $row,
            ".token, ",
            $row,
            ".until_us, ",
            $row,
            ".fence, case when ",
            $row,
            ".note_until_us > c.us then ",
            $row,
            ".note end, c.us"
        )
    };
}

/// Checks for the tables, and reads what a new client must know. `create table if not exists` fails for a user who may not create tables,
/// even if they exist. So it is only executed if they are missing.
const GREETING: &str = concat!(
    "select to_regclass('tenure_locks') is not null and to_regclass('tenure_holders') is not null
      and to_regclass('tenure_queue') is not null, pg_backend_pid(),
      current_setting('transaction_read_only') = 'on', current_setting('server_version_num')::int, ",
    now!(),
    ", to_regclass('tenure_locks') is not null"
);

/// Subscribes to notifications of forced releases. Also prevents the server from closing an idle session.
///
/// A statement waits for a locked table before it can set its own `lock_timeout`, so the session needs one too.
const LISTEN: &str = "listen tenure; set lock_timeout = '1s'; set jit = off;
    select set_config(name, '0', false) from pg_settings where name = 'idle_session_timeout'";

/// Subscribes to notifications of all other releases. Only waiting clients do this, because each subscriber makes every release slower.
const SUBSCRIBE_TO_RELEASES: &str = "listen tenure_released";
const UNSUBSCRIBE_FROM_RELEASES: &str = "unlisten tenure_released";

/// Reads the state of a key. If `$2` is one of several holders, its lease is shown without an end, because it does not say when other
/// requests can join.
const READ: &str = concat!(
    "with c as materialized (select ",
    now!(),
    " us) select coalesce(h.token, l.token), case when h.token is null then l.until_us else 9223372036854775807 end, l.fence,
      case when l.note_until_us > c.us then l.note end, c.us
    from c left join tenure_locks l on l.key = $1 left join tenure_holders h on h.key = l.key and h.token = $2 and ",
    is_shared!("l")
);

/// Acquires locks. A refused request only reads, because an upsert that changes nothing would still wait for the disk. The rows are written
/// in order, so that two clients cannot block each other. A fencing token of 0 means that there is none.
const ACQUIRE: &str = concat!(
    start!("$5"),
    ", r as materialized (select * from unnest($1, $2, $3, $4) r (key, token, ttl, floor)),
    held as materialized (select l.* from c, r join tenure_locks l on l.key = r.key where l.until_us > c.us),
    got as (insert into tenure_locks as l (key, token, until_us, fence)
      select r.key, r.token, c.us + r.ttl, case when r.floor is null then 0 else greatest(c.us, r.floor + 1) end from c, r
      where not exists (select from held where held.key = r.key) and (r.floor is null or r.floor <= c.us + ",
    day!(),
    ") order by r.key
      on conflict (key, slot) do update set token = excluded.token, until_us = excluded.until_us,
        fence = case excluded.fence when 0 then l.fence else greatest(l.fence + 1, excluded.fence) end
      where l.until_us <= (select us from c) and (excluded.fence = 0 or l.fence <= (select us from c) + ",
    day!(),
    ")
      returning l.key, l.fence)
    select r.key, got.fence, ",
    state!("held"),
    " from c, r left join got on got.key = r.key left join held on held.key = r.key"
);

/// Writes the token `$3` if the key has `$2`. This also works after the lease of `$2` has ended, because no other client has replaced it.
const SWAP: &str = concat!(
    start!("$6"),
    " update tenure_locks l set token = $3, until_us = ",
    write_time!(),
    " + $4,
      fence = case when $5 is null then l.fence else greatest(l.fence + 1, c.us, $5 + 1) end
    from c where l.key = $1 and l.token = $2 and ($5 is null or greatest(l.fence, $5) <= c.us + ",
    day!(),
    ")
    returning l.fence, c.us"
);

/// Renews many locks at once. Skips rows that another transaction has locked, so that they do not delay the others. The rows are locked in
/// order, so that two clients cannot block each other.
const RENEW: &str = concat!(
    "with m as materialized (select l.key, r.ttl from tenure_locks l join unnest($1, $2, $3) r (key, token, ttl)
      on l.key = r.key and l.token = r.token order by l.key for update of l skip locked)
    update tenure_locks l set until_us = ",
    write_time!(), " + m.ttl from m where l.key = m.key returning l.key"
);

/// Releases keys that have one of these tokens. If the token belongs to a holder, the key keeps a placeholder until the minimum hold time
/// ends.
///
/// The statement does not wait for the disk. At worst, a crash undoes the release, and the lock is free when its lease ends.
const RELEASE: &str = concat!(
    start!("$6"),
    ", s as materialized (select set_config('synchronous_commit', 'off', true)),
    o as materialized (select l.key, l.note, l.note_until_us, r.is_hold, r.is_hold and r.rest > 0 stays, r.placeholder, r.rest
      from c, tenure_locks l join unnest($1, $2, $3, $4, $5) r (key, token, is_hold, placeholder, rest)
      on l.key = r.key and l.token = r.token order by l.key for update of l),
    u as (update tenure_locks l set token = case when o.stays then o.placeholder end, until_us = case when o.stays then c.us + o.rest else 0 end
      from o, c, s where l.key = o.key
      returning pg_notify('tenure_released', encode(l.key, 'hex')))
    select o.key, o.is_hold, case when o.note_until_us > c.us then o.note end, c.us, (select count(*) from u) from c, o"
);

const INSPECT: &str = concat!(
    "with c as materialized (select ",
    now!(),
    " us) select ",
    state!("l"),
    ", case when ",
    is_shared!("l"),
    " then array(select h.token from tenure_holders h where h.key = l.key and h.until_us > c.us)
      when l.until_us > c.us and l.token is not null then array[l.token] else '{}' end
    from c, unnest($1) with ordinality k (key, place) left join tenure_locks l on l.key = k.key
    order by k.place"
);

/// Selects the keys from `$1` up to, but not including, `$2`.
const LIST: &str = concat!(
    "select key from tenure_locks where key >= $1 and ($2 is null or key < $2) and until_us > ",
    now!(),
    " order by key"
);

/// Selects those of the keys `$1` that are free, or that were handed over to the token at the same position of `$2`. A request without a
/// token is also reported if the lock is shared, because it must join the queue.
const FREED: &str = concat!(
    "select k.key from unnest($1, $2) k (key, waiting) left join tenure_locks l on l.key = k.key
    where l.key is null or l.token = k.waiting or l.until_us <= ",
    now!(),
    " or ",
    is_shared!("l"),
    " and (k.waiting is null or exists (select from tenure_holders h where h.key = k.key and h.token = k.waiting))"
);

/// Deletes rows that are no longer needed. By then, the clock yields higher fencing tokens than the deleted ones.
const SWEEP: &str = concat!(
    "with c as materialized (select ",
    now!(),
    " us),
    q as (delete from tenure_queue q using c where q.alive_us <= c.us),
    h as (delete from tenure_holders h using c where h.until_us < c.us - ",
    day!(),
    "),
    o as materialized (select l.key from tenure_locks l, c
      where greatest(l.until_us, l.fence, l.note_until_us) < c.us - ",
    day!(),
    " for update of l skip locked)
    delete from tenure_locks l using o where l.key = o.key"
);

/// The state of a key, as its row describes it.
#[derive(Debug, Default)]
pub(crate) struct PostgresKeyRow {
    /// The token, even if its lease has ended.
    pub(crate) token: Option<Bytes>,
    pub(crate) until_us: i64,
    pub(crate) fence: i64,
    /// The marker of a forced release, from the column `note`.
    pub(crate) note: Option<Bytes>,
    /// The time of the server's clock.
    pub(crate) now_us: i64,
}

impl PostgresKeyRow {
    /// Reads the columns, starting at the column `first`.
    fn of(row: &Row, first: usize) -> PostgresKeyRow {
        let number = |column| row.get::<_, Option<i64>>(first + column).unwrap_or(0);
        let bytes = |column| row.get::<_, Option<&[u8]>>(first + column).map(Bytes::from);
        PostgresKeyRow {
            token: bytes(0),
            until_us: number(1),
            fence: number(2),
            note: bytes(3),
            now_us: number(4),
        }
    }

    /// Returns whether the lock is shared.
    pub(crate) fn is_shared(&self) -> bool {
        let token = self.token.as_deref();
        token.is_some_and(|token| token.starts_with(ALL_HOLDERS))
    }

    /// Returns how long the token remains valid. `None` if it has no end. Only other programs write such a token.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        let left = u64::try_from(self.until_us.saturating_sub(self.now_us));
        (self.until_us != i64::MAX).then(|| Duration::from_micros(left.unwrap_or(0)))
    }
}

/// What a new client must know about the server.
pub(crate) struct Greeting {
    /// The id of the server process that serves the client.
    pub(crate) process: i32,
    pub(crate) is_read_only: bool,
    pub(crate) has_tables: bool,
    /// Whether `tenure_locks` exists. Without it, no lock is held.
    pub(crate) has_locks_table: bool,
    pub(crate) version: i32,
}

/// The result of an attempt to acquire a lock.
pub(crate) enum Acquired {
    Granted {
        fence: i64,
    },
    /// Another client holds the lock.
    Refused(PostgresKeyRow),
}

/// A connection on which statements are executed, with a timeout for each.
pub(crate) struct PostgresTable<'a> {
    pub(crate) connection: &'a PostgresConnection,
    pub(crate) clock: &'a ServerClock,
    pub(crate) timeout: Duration,
}

impl PostgresTable<'_> {
    pub(crate) fn greet(&self) -> Result<Greeting, StoreError> {
        let rows = self.query(GREETING, vec![])?;
        let row = rows.first().ok_or_else(error::closed)?;
        if row.get::<_, i32>(3) < MIN_VERSION {
            let text = "use PostgreSQL 12 or newer: this server is older";
            return Err(StoreError::new(StoreFault::Unusable, text));
        }
        self.clock.handle_reply(row.get(4));
        Ok(Greeting {
            has_tables: row.get(0),
            has_locks_table: row.get(5),
            version: row.get(3),
            process: row.get(1),
            is_read_only: row.get(2),
        })
    }

    /// Subscribes to notifications of forced releases.
    pub(crate) fn listen(&self) -> Result<(), StoreError> {
        self.connection
            .message(self.timeout, LISTEN.to_owned())
            .map(drop)
    }

    /// Subscribes to notifications of releases, or unsubscribes. Returns whether this changed anything.
    pub(crate) fn set_release_subscription(&self, wanted: bool) -> Result<bool, StoreError> {
        let hears = &self.connection.is_subscribed;
        if hears.load(Ordering::Relaxed) == wanted {
            return Ok(false);
        }
        let sql = if wanted {
            SUBSCRIBE_TO_RELEASES
        } else {
            UNSUBSCRIBE_FROM_RELEASES
        };
        self.connection.message(self.timeout, sql.to_owned())?;
        hears.store(wanted, Ordering::Relaxed);
        Ok(true)
    }

    /// Returns the state of a key. If the lock is shared, also checks whether `own` is one of the holders.
    pub(crate) fn read(
        &self,
        key: &[u8],
        own: Option<&[u8]>,
    ) -> Result<PostgresKeyRow, StoreError> {
        let own: Param = (Box::new(own.map(<[u8]>::to_vec)), Type::BYTEA);
        let rows = self.query(READ, vec![bytes(key), own])?;
        Ok(rows
            .first()
            .map(|row| self.state(row, 0))
            .unwrap_or_default())
    }

    /// Acquires each of these locks, or returns who holds it. Omits keys that other clients changed at the same time, and keys for which no
    /// fencing token can be issued.
    pub(crate) fn acquire(
        &self,
        locks: &[Acquisition],
    ) -> Result<Vec<(Bytes, Acquired)>, StoreError> {
        let params = vec![
            column(locks, Type::BYTEA_ARRAY, |lock| lock.key.clone()),
            column(locks, Type::BYTEA_ARRAY, |lock| lock.token.clone()),
            column(locks, Type::INT8_ARRAY, |lock| micros(lock.ttl)),
            column(locks, Type::INT8_ARRAY, |lock| lock.floor.map(signed)),
            self.lock_timeout(),
        ];
        let rows = self.query(ACQUIRE, params)?;
        let acquired = rows.iter().filter_map(|row| {
            let state = self.state(row, 2);
            let acquired = match row.get(1) {
                Some(fence) => Acquired::Granted { fence },
                None if state.token.is_some() => Acquired::Refused(state),
                None => return None,
            };
            Some((key_of(row), acquired))
        });
        Ok(acquired.collect())
    }

    /// Replaces the token `old` by `new`, and returns the fencing token. `None` if the key has another token, or if no fencing token can be
    /// issued.
    pub(crate) fn swap(
        &self,
        key: &[u8],
        [old, new]: [&[u8]; 2],
        ttl: Duration,
        floor: Option<u64>,
    ) -> Result<Option<i64>, StoreError> {
        let params = vec![
            bytes(key),
            bytes(old),
            bytes(new),
            span(ttl),
            fence(floor),
            self.lock_timeout(),
        ];
        let rows = self.query(SWAP, params)?;
        Ok(rows.first().map(|row| {
            self.clock.handle_reply(row.get(1));
            row.get(0)
        }))
    }

    /// Renews each of these locks. Returns the keys of those that are still held.
    pub(crate) fn renew(&self, locks: &[PostgresRenewal]) -> Result<Vec<Bytes>, StoreError> {
        let params = vec![
            column(locks, Type::BYTEA_ARRAY, |lock| lock.key.clone()),
            column(locks, Type::BYTEA_ARRAY, |lock| lock.token.clone()),
            column(locks, Type::INT8_ARRAY, |lock| micros(lock.ttl)),
        ];
        Ok(self.query(RENEW, params)?.iter().map(key_of).collect())
    }

    /// Releases the keys that have one of the tokens. Returns each released key, whether its token belonged to a holder, and the marker of
    /// a forced release.
    pub(crate) fn release(
        &self,
        releases: &[TokenToRelease],
    ) -> Result<Vec<(Bytes, bool, Option<Bytes>)>, StoreError> {
        let params = vec![
            column(releases, Type::BYTEA_ARRAY, |one| one.key.clone()),
            column(releases, Type::BYTEA_ARRAY, |one| one.token.clone()),
            column(releases, Type::BOOL_ARRAY, |one| one.is_hold),
            column(releases, Type::BYTEA_ARRAY, |one| one.placeholder.clone()),
            column(releases, Type::INT8_ARRAY, |one| micros(one.rest)),
            self.lock_timeout(),
        ];
        let rows = self.query(RELEASE, params)?;
        let released = rows.iter().map(|row| {
            self.clock.handle_reply(row.get(3));
            let note: Option<&[u8]> = row.get(2);
            (key_of(row), row.get(1), note.map(Bytes::from))
        });
        Ok(released.collect())
    }

    /// Returns the state of each of these keys, and the tokens of all its holders.
    pub(crate) fn inspect(
        &self,
        keys: &[Bytes],
    ) -> Result<Vec<(PostgresKeyRow, Vec<Bytes>)>, StoreError> {
        let keys: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
        let rows = self.query(INSPECT, vec![(Box::new(keys), Type::BYTEA_ARRAY)])?;
        let found = rows.iter().map(|row| {
            let tokens: Vec<&[u8]> = row.get(5);
            let tokens = tokens.into_iter().map(Bytes::from);
            (PostgresKeyRow::of(row, 0), tokens.collect())
        });
        Ok(found.collect())
    }

    pub(crate) fn list(&self, start: &[u8]) -> Result<Vec<Bytes>, StoreError> {
        let end: Param = (Box::new(end_of(start)), Type::BYTEA);
        let rows = self.query(LIST, vec![bytes(start), end])?;
        Ok(rows.iter().map(key_of).collect())
    }

    /// Returns those of the keys that are free, or that were handed over to the token next to them.
    pub(crate) fn freed(
        &self,
        awaited: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    ) -> Result<Vec<Bytes>, StoreError> {
        let (keys, waiting): (Vec<_>, Vec<_>) = awaited.into_iter().unzip();
        let rows = self.query(
            FREED,
            vec![
                (Box::new(keys), Type::BYTEA_ARRAY),
                (Box::new(waiting), Type::BYTEA_ARRAY),
            ],
        )?;
        Ok(rows.iter().map(key_of).collect())
    }

    /// Deletes rows that are no longer needed. Does not wait for the result.
    pub(crate) fn sweep(&self) {
        self.connection.start(SWEEP);
    }

    fn state(&self, row: &Row, first: usize) -> PostgresKeyRow {
        let state = PostgresKeyRow::of(row, first);
        self.clock.handle_reply(state.now_us);
        state
    }

    /// Returns how long a statement may wait for a locked row. This is shorter than the client's timeout, so that the server can still
    /// reply.
    fn lock_timeout(&self) -> Param {
        (
            Box::new(self.connection.lock_timeout_ms(self.timeout).to_string()),
            Type::TEXT,
        )
    }

    pub(crate) fn query(
        &self,
        sql: &'static str,
        params: Vec<Param>,
    ) -> Result<Vec<Row>, StoreError> {
        self.clock.record_send_time();
        self.connection.query(self.timeout, sql, params)
    }
}

/// A lock that is to be acquired.
pub(crate) struct Acquisition {
    pub(crate) key: Vec<u8>,
    pub(crate) token: Vec<u8>,
    pub(crate) ttl: Duration,
    /// The fencing token must be higher than this. `None` if the request needs no fencing token.
    pub(crate) floor: Option<u64>,
}

/// A lock that is to be renewed.
pub(crate) struct PostgresRenewal {
    pub(crate) key: Vec<u8>,
    pub(crate) token: Vec<u8>,
    pub(crate) ttl: Duration,
}

/// One of the tokens that a key may have when it is released.
pub(crate) struct TokenToRelease {
    pub(crate) key: Vec<u8>,
    pub(crate) token: Vec<u8>,
    /// Whether the token belongs to a holder, and not to an unanswered attempt.
    pub(crate) is_hold: bool,
    /// The token that the key keeps until the minimum hold time ends.
    pub(crate) placeholder: Vec<u8>,
    pub(crate) rest: Duration,
}

/// Returns the first key after all keys that begin with `start`. `None` if there is no such key.
fn end_of(start: &[u8]) -> Option<Vec<u8>> {
    let last = start.iter().rposition(|byte| *byte < u8::MAX)?;
    let mut end = start[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

fn key_of(row: &Row) -> Bytes {
    row.get::<_, &[u8]>(0).into()
}

/// Converts one value of each element to an array parameter.
fn column<S, T>(all: &[S], kind: Type, value: impl Fn(&S) -> T) -> Param
where
    T: ToSql + Send + Sync + 'static,
{
    let values: Vec<T> = all.iter().map(value).collect();
    (Box::new(values), kind)
}

fn bytes(value: &[u8]) -> Param {
    (Box::new(value.to_vec()), Type::BYTEA)
}

fn span(value: Duration) -> Param {
    (Box::new(micros(value)), Type::INT8)
}

fn fence(floor: Option<u64>) -> Param {
    (Box::new(floor.map(signed)), Type::INT8)
}

/// Converts a lower limit for fencing tokens. If it does not fit, returns the largest value, which is refused like any other that is too
/// far ahead of the clock.
pub(crate) fn signed(floor: u64) -> i64 {
    i64::try_from(floor).unwrap_or(i64::MAX).min(i64::MAX - 1)
}

pub(crate) fn micros(span: Duration) -> i64 {
    i64::try_from(span.as_micros()).unwrap_or(i64::MAX / 4)
}
