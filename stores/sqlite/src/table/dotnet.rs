//! The table of the .NET library, which can take the place of `tenure_locks`.

use rusqlite::{Connection, Result};

use super::{NO_STAMP, QUEUE, SqliteTable, load};
use crate::sql::quoted;

/// The end of a token that remains valid until it is deleted.
const ENDLESS: i64 = i64::MAX;

impl SqliteTable {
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
}
