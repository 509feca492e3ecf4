//! The tables, and the statements that only read them.
//!
//! `tenure_locks` has a row for each recently used name. The row stays after the release because it
//! contains the last fencing token. It is deleted after a day. `tenure_holders` contains the
//! holders of shared locks: see [`shared`](crate::shared). Times are Unix time in microseconds by
//! the server's clock, at the start of the statement.

use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::engine::{Bytes, KeyInfo, QueueInfo, ServerClock};
use tenure_client::internal::end_of_prefix;
use tokio_postgres::SimpleQueryRow;

use crate::connection::PostgresConnection;
use crate::decode::{hex, integer};
use crate::error::{self, PostgresError};
use crate::key_row::{PostgresKeyRow, state};
use crate::message::{self, Message, Parameter, Rows, bytes, list};

/// The statements that create the table for [results](crate::results). Locks work without it.
macro_rules! create_results {
    () => {
        "create table if not exists tenure_results (key bytea not null, value bytea not null, until_us bigint not null, primary key (key));
create index if not exists tenure_results_until on tenure_results (until_us);
"
    };
}
pub(crate) use create_results;

/// The statements that close these tables to the roles of a web API, and select LZ4 for their keys.
macro_rules! finish_tables {
    ($tables:literal) => {
        concat!(
            "do $$ declare t text; r text; begin
  for t, r in select c.oid::regclass::text, rolname from pg_class c, pg_roles u where c.oid = any (array[", $tables, "]::regclass[])
      and rolname in ('anon', 'authenticated') and u.oid <> relowner and pg_has_role(relowner, 'usage') loop
    execute 'revoke all on ' || t || ' from ' || r;
  end loop;
end $$;
do $$ declare t text; begin
  if exists (select from pg_settings where name = 'default_toast_compression' and 'lz4' = any (enumvals)) then
    for t in select attrelid::regclass::text from pg_attribute where attname = 'key' and attcompression <> 'l'
        and attrelid = any (array[", $tables, "]::regclass[]) loop
      execute 'alter table ' || t || ' alter key set compression lz4';
    end loop;
  end if;
exception when insufficient_privilege then null;
end $$;"
        )
    };
}
pub(crate) use finish_tables;

/// The statements that create the tables. Execute them if Tenure may not create tables in your
/// database.
///
/// The user of your program needs `select`, `insert`, `update` and `delete` on these tables.
///
/// The column `slot` is always 0. It is part of the primary key, and so of the stored format.
///
/// The roles `anon` and `authenticated` lose their rights on the tables. Supabase gives them all
/// rights on each new table, which anybody could use through its web API.
///
/// The longest keys fit into an index only if they are compressed. The default method gives up on
/// some of them, so the statements select LZ4 if the server has it.
pub const CREATE_TABLES: &str = concat!("\
create table if not exists tenure_locks (
  key bytea not null, slot int not null default 0, token bytea, until_us bigint not null default 0,
  fence bigint not null default 0, note bytea, note_until_us bigint not null default 0,
  primary key (key, slot)) with (fillfactor = 50);
create table if not exists tenure_holders (
  key bytea not null, token bytea not null, until_us bigint not null, most bigint not null,
  primary key (key, token));
create index if not exists tenure_holders_until on tenure_holders (key, until_us);
create index if not exists tenure_holders_most on tenure_holders (key, most) where most < 4294967295;
create table if not exists tenure_queue (
  key bytea not null, token bytea not null, came_us bigint not null, alive_us bigint not null, lease_us bigint not null,
  most bigint not null default 1, primary key (key, token));
", create_results!(), finish_tables!("'tenure_locks', 'tenure_holders', 'tenure_queue', 'tenure_results'"));

/// The oldest supported version. It is the first that has `as materialized`.
const MIN_VERSION: i64 = 120_000;

macro_rules! now {
    () => {
        "(extract(epoch from statement_timestamp()) * 1000000)::bigint"
    };
}
pub(crate) use now;

/// The time at which this expression is evaluated. Renewals use it instead of the start of the
/// statement. Otherwise, a renewal that has stalled on an old connection could overwrite the expiry
/// of a later renewal with an earlier time.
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

/// Makes the commit wait for the disk. A statement that grants, renews or keeps a lock must evaluate this.
macro_rules! durable {
    () => {
        "set_config('tenure.durable', 'on', true)"
    };
}
pub(crate) use durable;

/// A day in microseconds. A fencing token may be ahead of the clock by this much.
macro_rules! day {
    () => {
        "86400000000"
    };
}
pub(crate) use day;

/// Returns the text of a file in `statements/`, with its fragments and without its comments. The
/// words in capitals that remain are [parameters](Parameter).
macro_rules! statement {
    ($file:literal $(, $word:ident = $value:expr)*) => {
        tenure_core::internal::server_code!(
            Sql, "statements/", $file, ["fragments/admit.sql", "fragments/queue_and_holders.sql"],
            NOW = now!(),
            WRITE_TIME = write_time!(),
            DAY = day!(),
            DURABLE = durable!(),
            LOCK_IS_SHARED = is_shared!("lock"),
            STORED_IS_SHARED = is_shared!("stored")
            $(, $word = $value)*
        )
    };
}
pub(crate) use statement;

/// The schema in which the session finds the locks, quoted for SQL, or null.
macro_rules! schema_of_locks {
    () => {
        "(select relnamespace::regnamespace::text from pg_class where oid = to_regclass('tenure_locks'))"
    };
}
pub(crate) use schema_of_locks;

/// Checks for the tables, and reads what a new client must know. `create table if not exists` fails
/// for a user who may not create tables, even if they exist. So it is only executed if they are
/// missing.
pub(crate) const GREETING: &str = concat!(
    "select to_regclass('tenure_locks') is not null and to_regclass('tenure_holders') is not null
      and to_regclass('tenure_queue') is not null, pg_backend_pid(),
      current_setting('transaction_read_only') = 'on', current_setting('server_version_num')::int, ",
    now!(),
    ", to_regclass('tenure_locks') is not null, coalesce(
      (select relnamespace from pg_class where oid = to_regclass('tenure_results'))
      = (select relnamespace from pg_class where oid = to_regclass('tenure_locks')), false),
      current_setting('synchronous_standby_names') <> '', exists (select from
        unnest(array['tenure_locks', 'tenure_holders', 'tenure_queue', 'tenure_results']) name where row_security_active(to_regclass(name)::oid)),
      coalesce(", schema_of_locks!(), ", quote_ident(current_schema()))"
);

/// Subscribes to notifications of forced releases. Also prevents the server from closing an idle
/// session.
const LISTEN: &str = "listen tenure; select set_config(name, '0', false) from pg_settings where name = 'idle_session_timeout'";

/// Makes the server end the session two minutes after its client has vanished, unless it would do
/// so sooner. A reset is not resent, so it may never arrive.
pub(crate) const PROBE_CLIENT: &str = "select set_config(name, most::text, false) from pg_settings
    join (values ('tcp_keepalives_idle', 60), ('tcp_keepalives_interval', 10), ('tcp_keepalives_count', 6)) v (name, most) using (name)
    where setting::int not between 1 and most";

// With `limit 1`, the server looks up each key in the index. For a join, it might read the whole
// index of a table that it believes empty.

const INSPECT: &str = concat!(
    "with clock as materialized (select ", now!(), " as now_us) select ", state!("lock"), ", case when ", is_shared!("lock"), "
      then (select string_agg(encode(holder.token, 'hex'), ',') from tenure_holders holder where holder.key = asked.key and holder.until_us > clock.now_us)
      when lock.until_us > clock.now_us then encode(lock.token, 'hex') end as holders
    from clock, unnest(KEYS) with ordinality asked (key, place) left join lateral (select * from tenure_locks where key = asked.key limit 1) lock on true
    order by asked.place"
);

/// Selects the waiters and the lowest limit for each of the `KEYS`.
const INSPECT_QUEUES: &str = concat!(
    "with clock as materialized (select ", now!(), " as now_us) select
      (select string_agg(encode(waiter.token, 'hex'), ',' order by waiter.came_us, waiter.token) from tenure_queue waiter
        where waiter.key = asked.key and waiter.alive_us > clock.now_us),
      case when ", is_shared!("lock"), " then (select min(holder.most) from tenure_holders holder where holder.key = asked.key and holder.until_us > clock.now_us) end
    from clock, unnest(KEYS) with ordinality asked (key, place) left join lateral (select * from tenure_locks where key = asked.key limit 1) lock on true
    order by asked.place"
);

/// Selects the keys from `START` up to, but not including, `END`.
const LIST: &str = concat!(
    "select encode(key, 'hex') from tenure_locks where key >= START and key < END and until_us > (select ",
    now!(),
    ") order by key"
);

/// Selects those of the `KEYS` that are free, or that were handed over to the token at the same
/// position of `WAITING`. A request without a token is also reported if the lock is shared, because
/// it must join the queue.
const FREED: &str = concat!(
    "select encode(asked.key, 'hex') from unnest(KEYS, WAITING) asked (key, waiting)
      left join lateral (select * from tenure_locks where key = asked.key limit 1) lock on true
    where lock.key is null or lock.token = asked.waiting or lock.until_us <= (select ", now!(), ") or ", is_shared!("lock"), "
      and (asked.waiting is null or (select true from tenure_holders holder where holder.key = asked.key and holder.token = asked.waiting limit 1))"
);

/// Selects a row unless [`FREED`] would report the `KEY` for a request without a token. It reads
/// the time with the shortest expression.
const STILL_TAKEN: &str = concat!(
    "select 1 from tenure_locks lock where key = KEY and until_us > extract(epoch from now()) * 1e6 and (",
    is_shared!("lock"),
    ") is not true"
);

/// What a new client must know about the server.
pub(crate) struct Greeting {
    /// The id of the server process that serves the client.
    pub(crate) process: i32,
    pub(crate) is_read_only: bool,
    pub(crate) has_tables: bool,
    /// Whether `tenure_locks` exists. Without it, no lock is held.
    pub(crate) has_locks_table: bool,
    /// Whether `tenure_results` is in the schema of the locks. One in another schema belongs to
    /// other locks.
    pub(crate) has_results_table: bool,
    pub(crate) version: i64,
    /// Whether the server is set up to wait for a synchronous standby.
    pub(crate) names_standby: bool,
    /// Whether row-level security applies to this user on one of the tables.
    pub(crate) has_row_security: bool,
    /// The schema in which the session finds the tables or would create them, quoted for SQL.
    pub(crate) schema: Option<String>,
}

/// A connection on which statements are executed, with a timeout for each.
pub(crate) struct PostgresTable<'a> {
    pub(crate) connection: &'a PostgresConnection,
    pub(crate) clock: &'a ServerClock,
    pub(crate) timeout: Duration,
}

impl PostgresTable<'_> {
    pub(crate) fn greet(&self) -> Result<Greeting, PostgresError> {
        self.read_greeting(&self.query(GREETING)?)
    }

    /// Reads the rows of [`GREETING`].
    pub(crate) fn read_greeting(&self, rows: &Rows) -> Result<Greeting, PostgresError> {
        let row = rows.first().ok_or_else(error::closed)?;
        let is_true = |column: usize| row.get(column) == Some("t");
        let version = integer(row.get(3));
        if version < MIN_VERSION {
            let text = "use PostgreSQL 12 or newer: this server is older";
            return Err(PostgresError::new(StoreFault::Unusable, text));
        }
        self.clock.handle_reply(integer(row.get(4)));
        Ok(Greeting {
            has_tables: is_true(0),
            process: integer(row.get(1)) as i32,
            is_read_only: is_true(2),
            version,
            has_locks_table: is_true(5),
            has_results_table: is_true(6),
            names_standby: is_true(7),
            has_row_security: is_true(8),
            schema: row.get(9).map(String::from),
        })
    }

    /// Sets up a session that belongs to this client alone.
    pub(crate) fn set_up_session(&self) -> Result<(), PostgresError> {
        self.connection
            .message(
                self.timeout,
                format!("{LISTEN}; {PROBE_CLIENT}; {}", message::session_settings()),
            )
            .map(drop)
    }

    /// Returns the state of each of these keys.
    pub(crate) fn inspect(&self, keys: &[Bytes]) -> Result<Vec<KeyInfo>, PostgresError> {
        let rows = self.execute(
            INSPECT,
            &[list("KEYS", keys.iter().map(|key| Some(&**key)))],
        )?;
        let info = |row: &SimpleQueryRow| {
            let state = PostgresKeyRow::of(row);
            let tokens = row
                .get("holders")
                .into_iter()
                .flat_map(|tokens| tokens.split(','));
            let tokens: Vec<Bytes> = tokens.filter_map(|token| hex(Some(token))).collect();
            KeyInfo {
                remaining: if tokens.is_empty() {
                    None
                } else {
                    state.remaining()
                },
                fence: (state.fence > 0).then_some(state.fence),
                tokens,
            }
        };
        Ok(rows.iter().map(info).collect())
    }

    /// Returns the waiters and the limit of each of these keys.
    pub(crate) fn inspect_queues(&self, keys: &[Bytes]) -> Result<Vec<QueueInfo>, PostgresError> {
        let keys = list("KEYS", keys.iter().map(|key| Some(&**key)));
        let rows = self.execute(INSPECT_QUEUES, &[keys])?;
        let info = |row: &SimpleQueryRow| {
            let tokens = row.get(0).into_iter().flat_map(|tokens| tokens.split(','));
            let waiters = tokens.filter_map(|token| hex(Some(token))).collect();
            QueueInfo::new(waiters, row.get(1).and_then(|most| most.parse().ok()))
        };
        Ok(rows.iter().map(info).collect())
    }

    pub(crate) fn list(&self, start: &[u8]) -> Result<Vec<Bytes>, PostgresError> {
        let values = [
            bytes("START", Some(start)),
            bytes("END", Some(&end_of_prefix(start))),
        ];
        Ok(keys_of(self.execute(LIST, &values)?))
    }

    /// Returns those of the keys that are free, or that were handed over to the token next to them.
    pub(crate) fn freed(
        &self,
        awaited: &[(Bytes, Option<Bytes>)],
    ) -> Result<Vec<Bytes>, PostgresError> {
        // A standby asks this for months, so its message must be short.
        if let [(key, None)] = awaited {
            let value = bytes("KEY", Some(&**key));
            let is_taken = message::finds_row(self.connection, self.timeout, STILL_TAKEN, value)?;
            return Ok(Vec::from_iter((!is_taken).then(|| key.clone())));
        }
        let values = [
            list("KEYS", awaited.iter().map(|(key, _)| Some(&**key))),
            list("WAITING", awaited.iter().map(|(_, token)| token.as_deref())),
        ];
        // After a wrong answer, a waiter only makes one more attempt.
        let poll = |message: &mut Message<'_>| message.add_once(FREED, &values);
        message::execute(self.connection, self.timeout, poll).map(keys_of)
    }

    /// Executes statements in the schema of the tables, without preparing them. Returns the rows of
    /// the last one.
    pub(crate) fn query(&self, sql: &str) -> Result<Rows, PostgresError> {
        Ok(self.query_all(sql)?.pop().unwrap_or_default())
    }

    /// Like [`query`](Self::query), with the rows of each statement.
    pub(crate) fn query_all(&self, sql: &str) -> Result<Vec<Rows>, PostgresError> {
        let sql = format!("{};{sql}", self.connection.select_schema());
        let sql = sql.trim_start_matches(';').to_owned();
        self.clock.record_send_time();
        let reply = self.connection.message(self.timeout, sql)?;
        Ok(message::rows_by_statement(reply))
    }

    pub(crate) fn execute(
        &self,
        sql: &'static str,
        values: &[Parameter],
    ) -> Result<Rows, PostgresError> {
        message::execute(self.connection, self.timeout, |it| it.add(sql, values))
    }
}

fn keys_of(rows: Rows) -> Vec<Bytes> {
    rows.iter().filter_map(|row| hex(row.get(0))).collect()
}

/// Converts a lower limit for fencing tokens. If it does not fit, returns the largest value, which
/// is refused like any other that is too far ahead of the clock.
pub(crate) fn signed(floor: u64) -> i64 {
    i64::try_from(floor).unwrap_or(i64::MAX).min(i64::MAX - 1)
}

pub(crate) fn micros(span: Duration) -> i64 {
    i64::try_from(span.as_micros()).unwrap_or(i64::MAX / 4)
}
