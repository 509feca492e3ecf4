//! Deletes the rows that are no longer needed, from the tables of locks and of results.

use rusqlite::{Connection, Result, params};
use tenure_core::fence::DAY_US;

use crate::clock::Now;
use crate::results;
use crate::sql::{one, run};
use crate::table::SqliteTable;

/// Deletes old rows. It reads first, so that other clients are not delayed if there are none.
pub(crate) fn sweep(conn: &Connection, locks: &SqliteTable, now: Now) -> Result<()> {
    // Keep rows for a day. After that, the clock yields a higher fencing token than the deleted
    // one. Besides, a lease that seems to have ended may still be renewed if only the clock was
    // set.
    let day_ago = Now::of(now.us.saturating_sub(DAY_US));
    let swept = [
        ("tenure_locks", "key", locks.latest_end()),
        ("tenure_holders", "key, value", locks.latest_end()),
        ("tenure_forced", "key", "until_ms"),
        ("tenure_queue", "key, value", locks.latest_end_of_waiter()),
        ("tenure_fences", "key", "fence / 1000"),
    ];
    let swept = swept.into_iter().map(|table| (table, day_ago));
    let results = (("tenure_results", "key", "until_ms"), now);
    for ((table, key, until_ms), before) in
        swept.chain(results::has_table(conn)?.then_some(results))
    {
        // The table of the .NET library takes the place of this one, and is not swept.
        if table == "tenure_locks" && locks.is_dotnet() {
            continue;
        }
        // A lock can be held for more than a day, and inspections show its fence.
        let is_unused = if table == "tenure_fences" && !locks.is_dotnet() {
            "key not in (select key from tenure_locks)"
        } else {
            "true"
        };
        let over = format!("from {table} where {until_ms} < ?1 and {is_unused} limit");
        let any = format!("select 1 {over} 1");
        let clocks = [
            now.clocks.map(|it| it.boot),
            now.clocks.map(|it| it.ahead_ms),
        ];
        let values = params![before.ms, clocks[0], clocks[1]];
        let values = &values[..conn.prepare_cached(&any)?.parameter_count()];
        if one(conn, &any, values, |row| row.get::<_, i64>(0))?.is_some() {
            // Delete few rows at a time, so that a lock that waits for this is not delayed much.
            let delete = format!("delete from {table} where ({key}) in (select {key} {over} 500)");
            run(conn, &delete, values)?;
        }
    }
    Ok(())
}
