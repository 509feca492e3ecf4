//! Runs statements through the connection's cache, and converts their values.

use rusqlite::{Connection, OptionalExtension, Result, Row};
use tenure_client::engine::Bytes;

pub(crate) fn integer(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

pub(crate) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

pub(crate) fn add_column(conn: &Connection, table: &str, column: &str, kind: &str) -> Result<()> {
    let has = "select 1 from pragma_table_info(?1) where name = ?2";
    if one(conn, has, [table, column], |row| row.get::<_, i64>(0))?.is_none() {
        let table = quoted(table);
        conn.execute_batch(&format!("alter table {table} add column {column} {kind}"))?;
    }
    Ok(())
}

pub(crate) fn all<T>(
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
