//! The columns that have the [stamps](crate::clock) of leases and waiters.

use rusqlite::{Connection, ErrorCode, Result, Transaction, TransactionBehavior, params};

use super::{STAMP, STAMPED_QUEUE, SqliteTable};
use crate::clock::Now;
use crate::sql::{add_column, one, run};

impl SqliteTable {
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
}
