//! The tables of the file, and the statements that read and write them.
//!
//! - `tenure_locks` contains the holder of each lock. A table that is shared with programs of
//!   another library can take its place.
//! - `tenure_holders` contains the holders of shared locks. Meanwhile the row in `tenure_locks`
//!   contains `*` and their common fencing token. So clients that know only exclusive locks see the
//!   lock as taken.
//! - `tenure_fences` contains the last fencing token of a lock.
//! - `tenure_forced` contains the markers of locks that were released by force.
//! - `tenure_queue` contains the waiters.
//! - `tenure_results` contains the [results](crate::results) of `once`.

use std::time::Duration;

use rusqlite::{
    Connection, ErrorCode, OptionalExtension, Row, ToSql, Transaction, TransactionBehavior, params,
    params_from_iter,
};
use tenure_client::engine::{Action, AfterRelease, Bytes, Command};
use tenure_core::config::Sharing;
use tenure_core::names::{ALL_HOLDERS, Token, TokenKind};
use tenure_core::record::{HolderEntry, QueueEntry, Record};

use crate::clock::{Clocks, Stamp};

type Result<T> = rusqlite::Result<T>;

/// The time of a command. It is read after the command can write, so no command sees an earlier
/// time than the previous one, unless the clock is set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub(crate) us: u64,
    /// The time as it is stored in the file: in whole milliseconds, rounded down.
    pub(crate) ms: i64,
    /// `None` if the machine does not tell its uptime.
    pub(crate) clocks: Option<Clocks>,
}

impl Now {
    pub(crate) fn of(us: u64) -> Now {
        let ms = i64::try_from(us / 1_000).unwrap_or(i64::MAX);
        Now {
            us,
            ms,
            clocks: None,
        }
    }
}

/// The end of a token that remains valid until it is deleted.
pub(crate) const ENDLESS: i64 = i64::MAX;

/// The table that contains the holder of each lock, and its statements.
#[derive(Clone, Debug)]
pub(crate) struct SqliteTable {
    /// The name of the table, if it belongs to the .NET library.
    dotnet: Option<String>,
    create: String,
    load: String,
    put: String,
    delete: String,
    list: String,
    /// Whether the rows of leases have a [`Stamp`].
    has_stamps: bool,
    holders: String,
    /// Selects one holder, and of the others the one whose lease ends last. This is enough to renew,
    /// and to see whether somebody holds the lock.
    holder_and_last: String,
    put_holder: String,
    /// Whether the rows of waiters have a stamp too. Its last column is the waiter's own lease.
    has_queue_stamps: bool,
}

/// The columns of a [`Stamp`], and what stands for them in a table without stamps.
const STAMP: &str = "boot, ahead_ms, lease_ms";
const NO_STAMP: &str = "null, null, null";

/// The record of a lock.
struct Loaded {
    record: Record,
    /// The record as it is stored, if a step of the clock has moved one of its leases.
    stored: Option<Record>,
}

const CREATE_TABLES: &str = "
create table if not exists tenure_holders (
    key blob not null, value blob not null, until_ms integer not null, most integer not null,
    primary key (key, value)) strict, without rowid;
create index if not exists tenure_holders_until on tenure_holders (key, until_ms);
create table if not exists tenure_fences (
    key blob primary key not null, fence integer not null) strict, without rowid;
create table if not exists tenure_forced (
    key blob primary key not null, note blob not null, until_ms integer not null) strict, without rowid;
create table if not exists tenure_queue (
    key blob not null, value blob not null, came_us integer not null, alive_ms integer not null,
    lease_ms integer not null, primary key (key, value)) strict, without rowid;";

const QUEUE: &str =
    "select value, alive_ms, null, null, lease_ms, came_us, most from tenure_queue where key = ?1";
const STAMPED_QUEUE: &str = "select value, alive_ms, boot, ahead_ms, lease_ms, came_us, most from tenure_queue where key = ?1";

impl SqliteTable {
    /// Returns the table `tenure_locks`, as it is before [`add_stamps`](SqliteTable::add_stamps).
    pub(crate) fn own() -> SqliteTable {
        SqliteTable::own_with(false)
    }

    fn own_with(has_stamps: bool) -> SqliteTable {
        let (stamp, columns, values) = match has_stamps {
            true => (STAMP, format!(", {STAMP}"), ", ?, ?, ?"),
            false => (NO_STAMP, String::new(), ""),
        };
        let holders =
            format!("select value, until_ms, {stamp}, most from tenure_holders where key = ?1");
        SqliteTable {
            dotnet: None,
            create: "create table if not exists tenure_locks (
                key blob primary key not null, value blob not null, until_ms integer not null) strict, without rowid"
                .to_owned(),
            load: load(&format!("value, until_ms, {stamp} from tenure_locks where key = ?1")),
            put: format!("insert or replace into tenure_locks (key, value, until_ms{columns}) values (?, ?, ?{values})"),
            delete: "delete from tenure_locks where key = ?1".to_owned(),
            list: format!("select key, until_ms, {stamp} from tenure_locks where key >= ?1 order by key"),
            has_stamps,
            has_queue_stamps: false,
            holder_and_last: format!(
                "select * from ({holders} and value <> ?2 order by until_ms desc limit 1) union all {holders} and value = ?2"
            ),
            holders,
            put_holder: format!(
                "insert or replace into tenure_holders (key, value, until_ms, most{columns}) values (?, ?, ?, ?{values})"
            ),
        }
    }

    /// Adds the columns of stamps to Tenure's own tables, and uses them. Older clients leave them
    /// empty. On a full disk, locks work without them. Fails only if the file is busy.
    pub(crate) fn add_stamps(&mut self, conn: &Connection, may_alter: bool) -> Result<()> {
        if self.is_dotnet() {
            return Ok(());
        }
        // Returns whether the tables have the columns that `select` needs.
        let ensure = |select: &str, tables: &[&str]| {
            let add = || {
                let transaction = Transaction::new_unchecked(conn, TransactionBehavior::Immediate)?;
                for table in tables {
                    STAMP
                        .split(", ")
                        .try_for_each(|column| add_column(conn, table, column, "integer"))?;
                }
                transaction.commit()
            };
            let found = conn.prepare_cached(select).map(drop);
            match found.or_else(|error| if may_alter { add() } else { Err(error) }) {
                Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => {
                    Err(error)
                }
                found => Ok(found.is_ok()),
            }
        };
        let stamped = SqliteTable::own_with(true);
        *self = match ensure(&stamped.load, &["tenure_locks", "tenure_holders"])? {
            true => stamped,
            false => SqliteTable::own(),
        };
        self.has_queue_stamps = self.has_stamps && ensure(STAMPED_QUEUE, &["tenure_queue"])?;
        Ok(())
    }

    /// Saves that a lease from another boot ends within its length. Otherwise that time would begin
    /// again at each read, and a client that only waits would never see it end.
    pub(crate) fn limit_leases_of_other_boots(&self, conn: &Connection, now: Now) -> Result<()> {
        let Some(clocks) = now.clocks.filter(|_| self.has_stamps) else {
            return Ok(());
        };
        for table in ["tenure_locks", "tenure_holders"] {
            let rows = "where boot <> ?1 and until_ms > ?2 + lease_ms + 1000";
            let values = params![clocks.boot, now.ms];
            if one(
                conn,
                &format!("select 1 from {table} {rows}"),
                values,
                |_| Ok(()),
            )?
            .is_some()
            {
                // The time is read again, because the update may have to wait for a writer.
                let end = "cast(unixepoch('subsec') * 1000 as integer) + lease_ms + 1";
                run(
                    conn,
                    &format!("update {table} set until_ms = min(until_ms, {end}) {rows}"),
                    values,
                )?;
            }
        }
        Ok(())
    }

    /// Returns the SQL for the end of the lease in a row, as far as a step forward has delayed it.
    /// It needs the [clocks](Now::clocks) as `?2` and `?3`.
    pub(crate) fn latest_end(&self) -> &'static str {
        match self.has_stamps {
            true => "until_ms + iif(boot = ?2, max(?3 - ahead_ms, 0), 0)",
            false => "until_ms",
        }
    }

    /// Like [`latest_end`](SqliteTable::latest_end), for a waiter.
    pub(crate) fn latest_end_of_waiter(&self) -> &'static str {
        match self.has_queue_stamps {
            true => "alive_ms + iif(boot = ?2, max(?3 - ahead_ms, 0), 0)",
            false => "alive_ms",
        }
    }

    /// Returns a table that is shared with programs of the .NET library. It stores names and times
    /// as text, the times in whole seconds.
    ///
    /// Times are rounded up, so that the other programs do not take a lock too early. In an older
    /// form of the table, rows have no time. They remain valid until they are deleted.
    pub(crate) fn dotnet(name: &str) -> SqliteTable {
        let table = quoted(name);
        SqliteTable {
            dotnet: Some(name.to_owned()),
            create: format!(
                "create table if not exists {table} (resource_id text primary key, owner_id text not null,
                acquired_at text not null, expires_at text not null default (datetime('now', '+60 seconds')))"
            ),
            load: load(&format!(
                "cast(owner_id as blob), case when expires_at < '9999' then
                coalesce(cast(unixepoch(expires_at, 'subsec') * 1000 as integer), {ENDLESS}) else {ENDLESS} end, {NO_STAMP}
                from {table} where resource_id = cast(?1 as text)"
            )),
            put: format!(
                "insert into {table} (resource_id, owner_id, acquired_at, expires_at)
                values (cast(?1 as text), cast(?2 as text), datetime('now'),
                datetime((?3 + 999) / 1000, 'unixepoch'))
                on conflict (resource_id) do update set owner_id = excluded.owner_id, expires_at = excluded.expires_at,
                acquired_at = case owner_id when excluded.owner_id then acquired_at else excluded.acquired_at end"
            ),
            delete: format!("delete from {table} where resource_id = cast(?1 as text)"),
            list: format!(
                "select cast(resource_id as blob), iif(expires_at >= '9999', {ENDLESS},
                coalesce(cast(unixepoch(expires_at, 'subsec') * 1000 as integer), 0)), {NO_STAMP}
                from {table} where resource_id >= cast(?1 as text) order by resource_id"
            ),
            ..SqliteTable::own()
        }
    }

    pub(crate) fn is_dotnet(&self) -> bool {
        self.dotnet.is_some()
    }

    /// Returns whether the file is set up for this table of the .NET library. Tenure can use only
    /// one such table in a file, because the holders and waiters of all locks are stored by name
    /// alone.
    pub(crate) fn is_registered(&self, conn: &Connection) -> Result<bool> {
        // These statements fail if a table or a column is missing.
        for sql in [&self.load, &self.holders, QUEUE] {
            conn.prepare_cached(sql)?;
        }
        let select = "select exists (select 1 from tenure_shared_table where name = ?1)";
        conn.query_row(select, [&self.dotnet], |row| row.get(0))
    }

    /// Creates missing tables and columns.
    pub(crate) fn create(&self, conn: &Connection) -> Result<()> {
        conn.execute_batch(&self.create)?;
        conn.execute_batch(CREATE_TABLES)?;
        // Format 1 lacks this column, and has only exclusive waiters.
        add_column(conn, "tenure_queue", "most", "integer not null default 1")?;
        match &self.dotnet {
            Some(name) => {
                conn.execute_batch("create table if not exists tenure_shared_table (name text not null collate nocase)")?;
                let register = "insert into tenure_shared_table select ?1 where not exists (select 1 from tenure_shared_table)";
                run(conn, register, params![name])?;
                let never = "text not null default '9999-12-31 23:59:59'";
                add_column(conn, name, "expires_at", never)
            }
            None => Ok(()),
        }
    }

    /// Loads the record of a lock, changes it, and saves the differences. The caller has begun a
    /// transaction.
    pub(crate) fn update<T>(
        &self,
        conn: &Connection,
        key: &[u8],
        command: Option<&Command<'_>>,
        now: Now,
        change: impl FnOnce(&mut Record) -> T,
    ) -> Result<T> {
        debug_assert!(!conn.is_autocommit(), "a record changes in a transaction");
        let Loaded { record, stored } = self.load_both(conn, key, command, now)?;
        let mut after = record.clone();
        let before = stored.unwrap_or(record);
        let done = change(&mut after);
        debug_assert!(
            after.queue.is_empty() || command.and_then(only_holder).is_none(),
            "nobody joins a queue that was not loaded"
        );
        if !is_early_heartbeat(&before, &after) {
            self.save(conn, key, &before, &after, now)?;
        }
        Ok(done)
    }

    /// Loads the record of a lock. If `command` is set, loads only the parts that it needs. Leases
    /// that have ended are included.
    pub(crate) fn load(
        &self,
        conn: &Connection,
        key: &[u8],
        command: Option<&Command<'_>>,
        now: Now,
    ) -> Result<Record> {
        Ok(self.load_both(conn, key, command, now)?.record)
    }

    /// Like [`load`](SqliteTable::load), but `None` if the record has to be saved, because a step of
    /// the clock has moved it.
    pub(crate) fn load_unmoved(
        &self,
        conn: &Connection,
        command: &Command<'_>,
        now: Now,
    ) -> Result<Option<Record>> {
        let loaded = self.load_both(conn, command.key, Some(command), now)?;
        Ok(loaded.stored.is_none().then_some(loaded.record))
    }

    fn load_both(
        &self,
        conn: &Connection,
        key: &[u8],
        command: Option<&Command<'_>>,
        now: Now,
    ) -> Result<Loaded> {
        let mut record = Record::default();
        let mut is_shared = false;
        // Each holder as it is stored, and when its lease really ends.
        let mut holders = Vec::new();
        let is_moved = |(place, end): &(HolderEntry, u64)| place.until != *end;

        // One statement returns up to three rows: the holder, the marker and the fencing token. For
        // a shared lock, the first row stands for all holders, and has their common fencing token.
        let mut load = conn.prepare_cached(&self.load)?;
        let mut rows = load.query(params![key])?;
        while let Some(row) = rows.next()? {
            match row.get_ref(0)?.as_str()? {
                "fence" => record.fence = u64::try_from(row.get::<_, i64>(2)?).ok(),
                "note" => record.force_release_marker = Some((bytes(row, 1)?, time(row, 2)?)),
                _ => {
                    let (token, (until, end)) = (bytes(row, 1)?, lease_ends(row, 2, now)?);
                    if let Some(fence) = token.strip_prefix(ALL_HOLDERS) {
                        is_shared = true;
                        record.shared_fence = std::str::from_utf8(fence)
                            .ok()
                            .and_then(|it| it.parse().ok());
                    }
                    let sharing = Sharing::Exclusive;
                    holders.push((
                        HolderEntry {
                            token,
                            until,
                            sharing,
                        },
                        end,
                    ));
                }
            }
        }

        // Many clients can share a lock or wait for it, so skip the rows that are not needed. But
        // after a step of the clock, the stored times do not tell which lease ends last.
        let needed = command.and_then(|command| Some((command.tokens, only_holder(command)?)));
        if is_shared {
            let place = |row: &Row<'_>| place(row, now);
            let mut some = None;
            if let Some((tokens, attempt)) = needed.filter(|_| !holders.iter().any(is_moved)) {
                let token = tokens.token(attempt);
                some = Some(all(
                    conn,
                    &self.holder_and_last,
                    params![key, token.as_bytes()],
                    place,
                )?);
            }
            holders = match some.filter(|some| !some.iter().any(is_moved)) {
                Some(some) => some,
                None => all(conn, &self.holders, params![key], place)?,
            };
        }
        let mut waiters = Vec::new();
        if needed.is_none() {
            let select = if self.has_queue_stamps {
                STAMPED_QUEUE
            } else {
                QUEUE
            };
            waiters = all(conn, select, params![key], |row| entry(row, now))?;
        }

        let has_moved =
            holders.iter().any(is_moved) || waiters.iter().any(|(it, end)| it.until != *end);
        let stored = has_moved.then(|| {
            let mut stored = record.clone();
            stored.holders = holders.iter().map(|(place, _)| place.clone()).collect();
            stored.queue = waiters.iter().map(|(entry, _)| entry.clone()).collect();
            stored
        });
        // The time of joining moves too, or a later waiter would overtake this one.
        let moved = |(entry, until): (QueueEntry, u64)| QueueEntry {
            joined_at: entry
                .joined_at
                .saturating_add(until)
                .saturating_sub(entry.until),
            until,
            ..entry
        };
        record.queue = waiters.into_iter().map(moved).collect();
        let moved = |(place, until)| HolderEntry { until, ..place };
        record.holders = holders.into_iter().map(moved).collect();
        Ok(Loaded { record, stored })
    }

    fn save(
        &self,
        conn: &Connection,
        key: &[u8],
        before: &Record,
        after: &Record,
        now: Now,
    ) -> Result<()> {
        debug_assert!(after.fence >= before.fence, "a fence never falls");
        debug_assert!(
            after.force_release_marker.is_some() || before.force_release_marker.is_none(),
            "only a sweep removes a marker"
        );

        // Write only what has changed, because every write wakes the waiters of other processes.
        let row = row_of(after);
        match row {
            _ if row == row_of(before) => {}
            Some((token, until)) => self.put_lease(
                conn,
                &self.put,
                params![key, token, ms(until)],
                self.stamp(&token, until, now),
            )?,
            None => run(conn, &self.delete, params![key])?,
        }

        let delete = |table: &str, token: &[u8]| {
            let delete = format!("delete from {table} where key = ?1 and value = ?2");
            run(conn, &delete, params![key, token])
        };
        let mut old = sharing(before);
        let new = sharing(after);
        if old.is_empty() != new.is_empty() {
            // A file that was used with format 1 can still have the rows of expired holders.
            let delete = "delete from tenure_holders where key = ?1";
            run(conn, delete, params![key])?;
            old = &[];
        }
        let (gone, new) = changes(old, new);
        for place in gone {
            delete("tenure_holders", &place.token)?;
        }
        for place in new {
            let values = params![
                key,
                &*place.token,
                ms(place.until),
                place.sharing.max_holders()
            ];
            self.put_lease(
                conn,
                &self.put_holder,
                values,
                self.stamp(&place.token, place.until, now),
            )?;
        }

        let (gone, new) = changes(&before.queue, &after.queue);
        for entry in gone {
            delete("tenure_queue", &entry.token)?;
        }
        for entry in new {
            let came_us = integer(entry.joined_at);
            let alive_ms = ms(entry.until);
            let lease_ms = integer(entry.lease.as_millis());
            let most = entry.sharing.max_holders();
            let entry = params![key, &*entry.token, came_us, alive_ms, lease_ms, most];
            if let Some(clocks) = now.clocks.filter(|_| self.has_queue_stamps) {
                let put = "insert or replace into tenure_queue (key, value, came_us, alive_ms, lease_ms, most, boot, ahead_ms)
                    values (?, ?, ?, ?, ?, ?, ?, ?)";
                run(
                    conn,
                    put,
                    &*[entry, params![clocks.boot, clocks.ahead_ms]].concat(),
                )?;
            } else {
                let put = "insert or replace into tenure_queue (key, value, came_us, alive_ms, lease_ms, most)
                    values (?, ?, ?, ?, ?, ?)";
                run(conn, put, entry)?;
            }
        }

        if let Some(fence) = after.fence
            && after.fence != before.fence
        {
            let put = "insert or replace into tenure_fences (key, fence) values (?1, ?2)";
            run(conn, put, params![key, integer(fence)])?;
        }
        if let Some((note, until)) = &after.force_release_marker
            && after.force_release_marker != before.force_release_marker
        {
            let put =
                "insert or replace into tenure_forced (key, note, until_ms) values (?1, ?2, ?3)";
            run(conn, put, params![key, &**note, ms(*until)])?;
        }
        Ok(())
    }

    /// Returns the keys of held locks that begin with `start`.
    pub(crate) fn list(&self, conn: &Connection, start: &[u8], now: Now) -> Result<Vec<Bytes>> {
        let mut statement = conn.prepare_cached(&self.list)?;
        let mut rows = statement.query(params![start])?;
        let mut keys = Vec::new();
        while let Some(row) = rows.next()? {
            let key = bytes(row, 0)?;
            if !key.starts_with(start) {
                break;
            }
            keys.extend((lease_ends(row, 1, now)?.1 > now.us).then_some(key));
        }
        Ok(keys)
    }

    /// A minimum hold is meant by the wall clock, like a record.
    fn stamp(&self, token: &[u8], until: u64, now: Now) -> Option<Stamp> {
        let clocks = now.clocks.filter(|_| self.has_stamps)?;
        let is_minimum_hold =
            Token::parse(token).is_some_and(|it| it.kind == TokenKind::MinHoldPlaceholder);
        (!is_minimum_hold).then(|| Stamp {
            clocks,
            lease_ms: ms(until).saturating_sub(now.ms),
        })
    }

    fn put_lease(
        &self,
        conn: &Connection,
        sql: &str,
        values: &[&dyn ToSql],
        stamp: Option<Stamp>,
    ) -> Result<()> {
        let columns = stamp.map(|it| [it.clocks.boot, it.clocks.ahead_ms, it.lease_ms]);
        let columns = columns.map_or([None; 3], |columns| columns.map(Some));
        let columns = columns
            .iter()
            .filter(|_| self.has_stamps)
            .map(|it| it as &dyn ToSql);
        run(
            conn,
            sql,
            params_from_iter(values.iter().copied().chain(columns)),
        )
    }
}

/// Returns whether the file has all tables and columns.
pub(crate) fn is_complete(conn: &Connection) -> Result<bool> {
    let newest = "select 1 from sqlite_schema where name = 'tenure_holders'";
    Ok(one(conn, newest, [], |row| row.get::<_, i64>(0))?.is_some())
}

/// Returns the keys of locks that were recently released by force. Usually there are none.
pub(crate) fn all_forced(conn: &Connection, now: Now) -> Result<Vec<Bytes>> {
    let get = "select key from tenure_forced where until_ms > ?1";
    all(conn, get, params![now.ms], |row| bytes(row, 0))
}

/// Returns the statement that selects the holder of a lock, its force-release marker and its last
/// fencing token. A join would take ten times as long.
fn load(holder: &str) -> String {
    format!(
        "select 'holder', {holder} union all select 'note', note, until_ms, {NO_STAMP} from tenure_forced where key = ?1
        union all select 'fence', null, fence, {NO_STAMP} from tenure_fences where key = ?1"
    )
}

/// Returns the attempt of the only holder that the command needs. `None` if it needs all holders
/// and the queue.
fn only_holder(command: &Command<'_>) -> Option<u32> {
    match command.action {
        Action::Acquire { queue: Some(_), .. }
        | Action::Release {
            after_release: AfterRelease::HandOver { .. },
            ..
        } => None,
        Action::Acquire { attempt, .. } | Action::Read { attempt } => Some(attempt),
        Action::Swap {
            old_attempt: old, ..
        } => Some(old),
        // Shared locks are released with `HandOver`, so this is an exclusive lock.
        Action::Release { .. } => Some(0),
    }
}

/// Returns the holders of a shared lock. Empty if the lock is exclusive.
fn sharing(record: &Record) -> &[HolderEntry] {
    let is_shared = |place: &HolderEntry| place.sharing.is_shared();
    if record.holders.first().is_some_and(is_shared) {
        &record.holders
    } else {
        &[]
    }
}

/// Returns whether the only change is that a waiter keeps its place in the queue a little longer.
///
/// Such a change is not saved. Every write makes the waiters of other processes try again, so they
/// would wake each other forever.
fn is_early_heartbeat(before: &Record, after: &Record) -> bool {
    // A waiter that has made an attempt is the last entry.
    let Some(new) = after.queue.last() else {
        return false;
    };
    let Some(old) = before.queue.iter().find(|old| old.token == new.token) else {
        return false;
    };
    let extension = new.until.checked_sub(old.until).map(Duration::from_micros);
    extension.is_some_and(|extension| extension < new.lease / 5)
        && new.joined_at == old.joined_at
        && before
            .queue
            .iter()
            .filter(|entry| *entry != old)
            .eq(&after.queue[..after.queue.len() - 1])
        && (&before.holders, before.fence) == (&after.holders, after.fence)
}

/// Returns the token in the table of exclusive locks, and the end of its lease.
fn row_of(record: &Record) -> Option<(Vec<u8>, u64)> {
    let last = record.holders.iter().map(|place| place.until).max()?;
    let token = match (sharing(record), record.shared_fence) {
        ([], _) => record.holders[0].token.to_vec(),
        (_, Some(fence)) => [ALL_HOLDERS, fence.to_string().as_bytes()].concat(),
        (_, None) => ALL_HOLDERS.to_vec(),
    };
    Some((token, last))
}

/// Compares two lists. Returns the removed elements and the new ones. New elements are always at
/// the end.
fn changes<'a, T: PartialEq>(before: &'a [T], mut after: &'a [T]) -> (Vec<&'a T>, &'a [T]) {
    let mut gone = Vec::new();
    for old in before {
        match after.split_first() {
            Some((first, rest)) if first == old => after = rest,
            _ => gone.push(old),
        }
    }
    (gone, after)
}

/// Returns a holder as it is stored, and when its lease really ends.
fn place(row: &Row<'_>, now: Now) -> Result<(HolderEntry, u64)> {
    let (until, end) = lease_ends(row, 1, now)?;
    let (token, sharing) = (bytes(row, 0)?, Sharing::limited(row.get(5)?));
    Ok((
        HolderEntry {
            token,
            until,
            sharing,
        },
        end,
    ))
}

/// Reads the end of a lease, and its stamp in the next columns. Returns the stored end and the real
/// one.
fn lease_ends(row: &Row<'_>, column: usize, now: Now) -> Result<(u64, u64)> {
    let until_ms = row.get(column)?;
    let Some(boot) = row.get(column + 1)? else {
        return Ok((us(until_ms), us(until_ms)));
    };
    let clocks = Clocks {
        boot,
        ahead_ms: row.get(column + 2)?,
    };
    let stamp = Stamp {
        clocks,
        lease_ms: row.get(column + 3)?,
    };
    Ok((us(until_ms), us(stamp.end_ms(until_ms, now))))
}

/// Returns a waiter as it is stored, and when it really loses its place.
fn entry(row: &Row<'_>, now: Now) -> Result<(QueueEntry, u64)> {
    let (until, end) = lease_ends(row, 1, now)?;
    let entry = QueueEntry {
        token: bytes(row, 0)?,
        joined_at: u64::try_from(row.get::<_, i64>(5)?).unwrap_or(0),
        until,
        lease: Duration::from_micros(time(row, 4)?),
        sharing: Sharing::limited(row.get(6)?),
    };
    Ok((entry, end))
}

/// Reads a time and converts it to microseconds. A lease without an end becomes `u64::MAX`.
fn time(row: &Row<'_>, column: usize) -> Result<u64> {
    row.get(column).map(us)
}

fn us(ms: i64) -> u64 {
    u64::try_from(ms).unwrap_or(0).saturating_mul(1_000)
}

/// Converts a time to milliseconds, as the file stores it. It is rounded up, so that no lease ends
/// too early.
fn ms(us: u64) -> i64 {
    integer(us.div_ceil(1_000))
}

pub(crate) fn integer(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

fn add_column(conn: &Connection, table: &str, column: &str, kind: &str) -> Result<()> {
    let has = "select 1 from pragma_table_info(?1) where name = ?2";
    if one(conn, has, [table, column], |row| row.get::<_, i64>(0))?.is_none() {
        let table = quoted(table);
        conn.execute_batch(&format!("alter table {table} add column {column} {kind}"))?;
    }
    Ok(())
}

fn all<T>(
    conn: &Connection,
    sql: &str,
    params: impl rusqlite::Params,
    read: impl FnMut(&Row<'_>) -> Result<T>,
) -> Result<Vec<T>> {
    conn.prepare_cached(sql)?.query_map(params, read)?.collect()
}

pub(crate) fn one<T>(
    conn: &Connection,
    sql: &str,
    params: impl rusqlite::Params,
    read: impl FnOnce(&Row<'_>) -> Result<T>,
) -> Result<Option<T>> {
    conn.prepare_cached(sql)?.query_row(params, read).optional()
}

pub(crate) fn run(conn: &Connection, sql: &str, params: impl rusqlite::Params) -> Result<()> {
    conn.prepare_cached(sql)?.execute(params).map(drop)
}

pub(crate) fn bytes(row: &Row<'_>, column: usize) -> Result<Bytes> {
    Ok(row.get_ref(column)?.as_bytes()?.into())
}

#[cfg(test)]
mod tests {
    use tenure_client::engine::TokenFactory;
    use tenure_core::names::Names;

    use super::*;

    #[test]
    fn a_renewal_loads_two_of_many_holders_and_changes_one() {
        let (table, conn) = (SqliteTable::own(), Connection::open_in_memory().unwrap());
        table.create(&conn).unwrap();
        conn.execute_batch("begin").unwrap();
        let names = Names::new("lock:", "me").unwrap();
        let secret = [7; 16];
        let tokens = TokenFactory::new(&names, &secret, 10);
        let share = |attempt: u32| HolderEntry {
            token: tokens.token(attempt).as_bytes().into(),
            until: 1_000_000 * u64::from(attempt),
            sharing: Sharing::Limited(20),
        };
        let hold = |record: &mut Record| record.holders = (1..=10).map(share).collect();
        table
            .update(&conn, b"lock:a", None, Now::of(0), hold)
            .unwrap();
        let renewal = Command {
            key: b"lock:a",
            tokens,
            ttl: Duration::from_secs(5),
            is_renewed: true,
            fence: None,
            sharing: Sharing::Limited(20),
            unanswered_attempts: &[],
            action: Action::Swap {
                old_attempt: 3,
                new_attempt: 3,
            },
        };
        let renew = |record: &mut Record| {
            assert_eq!(record.holders, [share(10), share(3)]);
            record.execute(0, &renewal);
        };
        table
            .update(&conn, b"lock:a", Some(&renewal), Now::of(0), renew)
            .unwrap();
        let holders = table
            .load(&conn, b"lock:a", None, Now::of(0))
            .unwrap()
            .holders;
        let ends = holders.iter().map(|place| place.until / 1_000_000);
        assert_eq!(ends.sum::<u64>(), 55 - 3 + 5);
        assert_eq!(holders.len(), 10);
    }
}
