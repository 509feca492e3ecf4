//! The tables of the file, and their statements.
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

mod dotnet;
pub(crate) mod records;
mod stamps;

use rusqlite::{Connection, Result, params};

use crate::sql::{add_column, one, run};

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
    /// Whether the rows of leases have a [`Stamp`](crate::clock::Stamp).
    has_stamps: bool,
    holders: String,
    /// Selects one holder, and of the others the one whose lease ends last. This is enough to renew,
    /// and to see whether somebody holds the lock.
    holder_and_last: String,
    put_holder: String,
    /// Whether the rows of waiters have a stamp too. Its last column is the waiter's own lease.
    has_queue_stamps: bool,
}

/// The columns of a stamp, and what stands for them in a table without stamps.
const STAMP: &str = "boot, ahead_ms, lease_ms";
const NO_STAMP: &str = "null, null, null";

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
}

/// Returns whether the file has all tables and columns.
pub(crate) fn is_complete(conn: &Connection) -> Result<bool> {
    let newest = "select 1 from sqlite_schema where name = 'tenure_holders'";
    Ok(one(conn, newest, [], |row| row.get::<_, i64>(0))?.is_some())
}

/// Returns the statement that selects the holder of a lock, its force-release marker and its last
/// fencing token. A join would take ten times as long.
fn load(holder: &str) -> String {
    format!(
        "select 'holder', {holder} union all select 'note', note, until_ms, {NO_STAMP} from tenure_forced where key = ?1
        union all select 'fence', null, fence, {NO_STAMP} from tenure_fences where key = ?1"
    )
}
