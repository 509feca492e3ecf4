//! The statements of [`once`](crate::transaction::once) in a transaction of the user. The row of
//! the result is also its lock.

use tenure_client::internal::{InTransaction, Tenant};
use tenure_client::once::Value;

use crate::decode::hex;
use crate::message::bytes;
use crate::table::write_time;

/// The existing schemas of the path, without the temporary one, whose name differs between
/// sessions. A name with a comma is in quotes.
const PATH: &str = "btrim(array_remove(current_schemas(false), pg_my_temp_schema()::regnamespace::text::name)::text, '{}')";

/// Locks the row. A missing row is inserted as an expired one.
pub(crate) fn claim_sql(call: &InTransaction) -> String {
    let savepoint = &call.savepoint;
    let key = literal(&call.key);
    format!(
        "savepoint {savepoint};
        insert into tenure_results (key, value, until_us) values ({key}, '', 0) on conflict (key) do update set until_us = 0 where false"
    )
}

/// Selects the tenant, and the record unless it has expired.
pub(crate) fn record_sql(call: &InTransaction) -> String {
    let key = literal(&call.key);
    let now = write_time!();
    format!(
        "select concat_ws(':', encode(convert_to({PATH}, 'UTF8'), 'hex'),
          (select encode(value, 'hex') from tenure_results where key = {key} and until_us > {now}))"
    )
}

/// Reads the value of [`record_sql`].
pub(crate) fn tenant_and_record(digits: &str) -> (Tenant, Option<Vec<u8>>) {
    let mut fields = digits
        .split(':')
        .filter_map(|it| Some(hex(Some(it))?.to_vec()));
    (Tenant(fields.next().unwrap_or_default()), fields.next())
}

/// Writes the record. With `repeatable read`, an update would also find a row that was deleted
/// since the transaction began, and fail.
///
/// If the work has selected another tenant, the record would go to another table, or name the wrong
/// schema. Plain SQL cannot raise an error, so a cast of its text fails then.
pub(crate) fn store_sql(call: &InTransaction, tenant: &Tenant, value: &impl Value) -> String {
    let (record, keep_us) = call.success(tenant, value);
    let savepoint = &call.savepoint;
    let key = literal(&call.key);
    let record = literal(&record);
    let tenant = literal(&tenant.0);
    let now = write_time!();
    format!(
        "insert into tenure_results (key, value, until_us) values ({key}, {record}, {now} +
          case when convert_to({PATH}, 'UTF8') = {tenant} then {keep_us}
          else ('the work of once must not change the schemas of its search path, which are now ' || {PATH})::int8 end)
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
