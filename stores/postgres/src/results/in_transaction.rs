//! The statements of [`once`](crate::transaction::once) in a transaction of the user. The row of
//! the result is also its lock.

use tenure_client::internal::InTransaction;
use tenure_client::once::Value;

use crate::message::bytes;
use crate::table::write_time;

/// Locks the row. A missing row is inserted as an expired one.
pub(crate) fn claim_sql(call: &InTransaction) -> String {
    let savepoint = &call.savepoint;
    let key = literal(&call.key);
    format!(
        "savepoint {savepoint};
        insert into tenure_results (key, value, until_us) values ({key}, '', 0) on conflict (key) do update set until_us = 0 where false"
    )
}

/// Selects the record, unless it has expired.
pub(crate) fn record_sql(call: &InTransaction) -> String {
    let key = literal(&call.key);
    let now = write_time!();
    format!(
        "select encode(value, 'hex') from tenure_results where key = {key} and until_us > {now}"
    )
}

/// Writes the record. With `repeatable read`, an update would also find a row that was deleted
/// since the transaction began, and fail.
pub(crate) fn store_sql(call: &InTransaction, value: &impl Value) -> String {
    let (record, keep_us) = call.success(value);
    let savepoint = &call.savepoint;
    let key = literal(&call.key);
    let record = literal(&record);
    let now = write_time!();
    format!(
        "insert into tenure_results (key, value, until_us) values ({key}, {record}, {now} + {keep_us})
          on conflict (key) do update set value = excluded.value, until_us = excluded.until_us;
        release savepoint {savepoint}"
    )
}

/// Undoes the work, and unlocks the row. This can be repeated.
pub(crate) fn roll_back_sql(call: &InTransaction) -> String {
    format!("rollback to savepoint {}", call.savepoint)
}

/// Like [`roll_back_sql`], and ends the savepoint.
pub(crate) fn undo_sql(call: &InTransaction) -> String {
    format!(
        "{}; release savepoint {}",
        roll_back_sql(call),
        call.savepoint
    )
}

fn literal(value: &[u8]) -> String {
    bytes("", Some(value)).2
}
