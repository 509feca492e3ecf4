//! The statements of [`once`](crate::transaction::once) in a transaction of the user. The row of
//! the result is also its lock.
//!
//! An HTTP request first takes an advisory lock, its *gate*. Unlike a new row, that can be tried
//! without a wait, an error or a changed `lock_timeout`. `commit_once` takes only the gate, and so
//! writes its row once. If a caller without the gate has stored a record meanwhile, that write fails.

use tenure_client::internal::{InTransaction, Tenant};
use tenure_client::once::Value;

use crate::decode::hex;
use crate::message::bytes;
use crate::session::lock_id;
use crate::table::write_time;

/// The existing schemas of the path, without the temporary one, whose name differs between
/// sessions. A name with a comma is in quotes.
const PATH: &str = "btrim(array_remove(current_schemas(false), pg_my_temp_schema()::regnamespace::text::name)::text, '{}')";

/// Whether this transaction has the gate. The setting ends with the transaction, as the gate does.
const HAS_GATE: &str = "current_setting('tenure.has_gate') = 'true'";

/// Returns the id of the gate, as an expression.
pub(crate) fn gate_id(call: &InTransaction) -> String {
    format!("'{}'::int8", lock_id([b"once\0", &call.key[..]].concat()))
}

/// Returns a condition that tries the gate. The record must be read by a later statement, whose
/// snapshot has the commit of the last holder.
fn try_gate(call: &InTransaction) -> String {
    let id = gate_id(call);
    format!("set_config('tenure.has_gate', pg_try_advisory_xact_lock({id})::text, true) = 'true'")
}

/// Locks the row. A missing row is inserted as an expired one. An HTTP request does neither unless
/// it gets the gate.
pub(crate) fn claim_sql(call: &InTransaction) -> String {
    let key = literal(&call.key);
    let row = match call.attempt {
        Some(_) => format!("select {key}, '', 0 where {}", try_gate(call)),
        None => format!("values ({key}, '', 0)"),
    };
    format!(
        "insert into tenure_results (key, value, until_us) {row} on conflict (key) do update set until_us = 0 where false"
    )
}

/// Selects the tenant, and the record unless it has expired. If `is_gated`, it selects nothing
/// while the work runs in another transaction.
pub(crate) fn record_sql(call: &InTransaction, is_gated: bool) -> String {
    let key = literal(&call.key);
    let now = write_time!();
    let is_known = if is_gated { HAS_GATE } else { "true" };
    format!(
        "select concat_ws(':', encode(convert_to({PATH}, 'UTF8'), 'hex'), encode(value, 'hex'))
          from (select) one left join tenure_results on key = {key} and until_us > {now}
          where value is not null or {is_known}"
    )
}

/// Tries the gate alone, and continues as [`record_sql`].
pub(crate) fn look_sql(call: &InTransaction) -> String {
    let (gate, record) = (try_gate(call), record_sql(call, true));
    format!("select where ({gate}) is null; {record}")
}

/// Writes the record after [`look_sql`]. Plain SQL cannot raise an error, so a cast of its text
/// fails if the work has ended the transaction or left the path, or if a record has appeared.
pub(crate) fn insert_sql(call: &InTransaction, path: &Tenant, value: &impl Value) -> String {
    let (record, keep_us) = call.success(path, value);
    let (key, record, has_path) = (literal(&call.key), literal(&record), has_path(path));
    let now = write_time!();
    format!(
        "insert into tenure_results as stored (key, value, until_us) values ({key}, {record}, {now} + {keep_us} + (case
          when not {HAS_GATE} then 'Tenure: the work of commit_once has ended its transaction or reset its settings. If it has committed, a retry repeats it'
          when not {has_path} then 'Tenure: the work of commit_once has changed its search path, and is undone. To select a tenant, use once'
          else '0' end)::int8)
        on conflict (key) do update set value = excluded.value, until_us = excluded.until_us + (case
          when stored.until_us > excluded.until_us - {keep_us} then 'Tenure: another caller has done this work meanwhile, so it is undone. Retry to get the result'
          else '0' end)::int8"
    )
}

/// Returns a condition that holds if the search path begins with `path`.
fn has_path(path: &Tenant) -> String {
    let path = literal(&[&path.0[..], b","].concat());
    format!("starts_with({PATH} || ',', convert_from({path}, 'UTF8'))")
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
/// If the path no longer begins with `path`, the record might go to another table. Plain SQL cannot
/// raise an error, so a cast of its text fails then. [`leave_check_sql`] recovers from that.
pub(crate) fn store_sql(
    call: &InTransaction,
    path: &Tenant,
    record: &[u8],
    keep_us: i64,
) -> String {
    let savepoint = &call.savepoint;
    let key = literal(&call.key);
    let record = literal(record);
    let has_path = has_path(path);
    let now = write_time!();
    format!(
        "savepoint {savepoint}_path;
        select (case when {has_path} then '0'
          else 'Tenure: the work of once has changed its search path' end)::int8;
        release savepoint {savepoint}_path;
        insert into tenure_results (key, value, until_us) values ({key}, {record}, {now} + {keep_us})
          on conflict (key) do update set value = excluded.value, until_us = excluded.until_us;
        release savepoint {savepoint}"
    )
}

/// Keeps the work after the check of [`store_sql`] has failed. This fails after any other error.
pub(crate) fn leave_check_sql(call: &InTransaction) -> String {
    let savepoint = &call.savepoint;
    format!("rollback to savepoint {savepoint}_path; release savepoint {savepoint}_path")
}

/// Selects the path, for [`tenant_and_record`].
pub(crate) fn path_sql() -> String {
    format!("select encode(convert_to({PATH}, 'UTF8'), 'hex')")
}

/// Selects both paths without the schemas that hide no table, in the form of [`record_sql`]. An
/// extension's tables are no tenant's. A schema that is gone may have been one's, so it stays.
pub(crate) fn relevant_schemas_sql(paths: [&Tenant; 2]) -> String {
    let [first, second] = paths.map(|path| {
        let path = literal(&path.0);
        format!(
            "encode(convert_to(btrim(array(
              select name from unnest(('{{' || convert_from({path}, 'UTF8') || '}}')::name[]) with ordinality path (name, place)
              left join pg_namespace n on nspname = name
              where n.oid is null or exists (select from pg_depend d join pg_class c on c.oid = d.objid
                where (d.refclassid, d.refobjid, d.classid) = ('pg_namespace'::regclass, n.oid, 'pg_class'::regclass)
                  and relkind in ('r', 'p', 'f', 'v', 'm')
                  and not exists (select from pg_depend e where (e.classid, e.objid, e.deptype) = (d.classid, c.oid, 'e')))
              order by place)::text, '{{}}'), 'UTF8'), 'hex')"
        )
    });
    format!("select {first} || ':' || {second}")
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
