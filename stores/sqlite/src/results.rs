//! The table `tenure_results`, which contains the stored results of `once`.
//!
//! The first result creates the table. So opening a file of an earlier version needs no room on the
//! disk.

use rusqlite::{Connection, Result, params};
use tenure_client::engine::{Bytes, ResultChange};

use crate::clock::Now;
use crate::sql::{bytes, integer, one, run};
use crate::table::SqliteTable;

const CREATE: &str = "
create table tenure_results (key blob primary key not null, value blob not null, until_ms integer not null) strict;
create index tenure_results_until on tenure_results (until_ms);";

pub(crate) fn read(conn: &Connection, key: &[u8], now: Now) -> Result<Option<Bytes>> {
    if !has_table(conn)? {
        return Ok(None);
    }
    let select = "select value from tenure_results where key = ?1 and until_ms > ?2";
    one(conn, select, params![key, now.ms], |row| bytes(row, 0))
}

/// Makes a change, and returns the reply to it. The caller has begun a transaction.
pub(crate) fn change(
    conn: &Connection,
    locks: &SqliteTable,
    key: &[u8],
    change: &ResultChange,
    now: Now,
) -> Result<bool> {
    debug_assert!(!conn.is_autocommit(), "a result changes in a transaction");
    let is_changed = match &change.token {
        Some(token) => locks.load(conn, key, None, now)?.is_exclusive_holder(token),
        None => read(conn, key, now)?.is_some(),
    };
    if !is_changed {
        return Ok(false);
    }
    if !has_table(conn)? {
        conn.execute_batch(CREATE)?;
    }
    match &change.value {
        Some((value, keep)) => {
            let put =
                "insert or replace into tenure_results (key, value, until_ms) values (?1, ?2, ?3)";
            let until_ms = (u128::from(now.us) + keep.as_micros()).div_ceil(1_000);
            run(conn, put, params![key, &**value, integer(until_ms)])?;
        }
        None => run(conn, "delete from tenure_results where key = ?1", [key])?,
    }
    Ok(true)
}

pub(crate) fn has_table(conn: &Connection) -> Result<bool> {
    let select = "select 1 from sqlite_schema where name = 'tenure_results'";
    Ok(one(conn, select, [], |_| Ok(()))?.is_some())
}
