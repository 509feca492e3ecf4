//! The statements of [`once`](crate::transaction::once) in a transaction of the user.
//!
//! Callers first wait for the transaction lock of the name. If they waited for the new row of a
//! result, its rollback would leave each of them with a lock on the gap in the index. They would
//! deadlock, and block the results of other names.
//!
//! Galera can end a transaction between two statements of a message, without an error. So each
//! message checks at its end that the transaction is open, and writes a record only if it is.
//!
//! If Group Replication has just rolled a transaction back, a `savepoint` hides that. A commit
//! would then send the undone rows to the other nodes. Only the loss of an earlier savepoint shows
//! the rollback, so one is set before the claim, and released after the work.
//!
//! After the work, each savepoint is released by its own name. If it only ends with an earlier one,
//! MySQL gets slower with each call in the transaction. A replay saves that round trip, and leaves
//! its savepoints for the next call to replace.

use tenure_client::internal::{InTransaction, Tenant};
use tenure_client::once::Value;

use crate::long_key::stored;
use crate::sql::{Hex, NOW};

/// Fails outside a transaction. After a deadlock, the server has ended the transaction, and a row
/// lock would end with its own statement.
pub(crate) const CHECK_TRANSACTION: &str =
    "savepoint tenure_open_transaction; release savepoint tenure_open_transaction";

/// The current database, which is the tenant.
const DATABASE: &str = "cast(database() as binary)";

/// Selects the tenant.
pub(crate) const SELECT_TENANT: &str = "select cast(database() as binary)";

/// Locks the row, and selects the tenant, and the record unless it has expired. A missing row is
/// inserted as an expired one, so that no gap is locked. Only `for update` sees the latest record
/// with `repeatable read`.
///
/// The time of an expired row is changed, to 0 or 1. If nothing was written before the savepoint,
/// Galera would undo failed work on this node only.
pub(crate) fn claim_sql(call: &InTransaction) -> [String; 3] {
    let savepoint = &call.savepoint;
    let name = Hex(&stored(&call.key)).to_string();
    [
        format!(
            "savepoint {savepoint}_claim;
            insert into tenure_results (name, value, until_us) values ({name}, '', 0) on duplicate key update until_us = if(until_us > {NOW}, until_us, until_us = 0)"
        ),
        format!("select concat({DATABASE}, if(until_us > 1, concat(x'00', value), x'')) from tenure_results where name = {name} for update"),
        format!("savepoint {savepoint}; savepoint {savepoint}_open; {CHECK_TRANSACTION}"),
    ]
}

/// Reads the value of [`claim_sql`]. The name of a database has no zero byte.
pub(crate) fn tenant_and_record(found: &[u8]) -> (Tenant, Option<Vec<u8>>) {
    let mut fields = found.splitn(2, |byte| *byte == 0).map(<[u8]>::to_vec);
    (Tenant(fields.next().unwrap_or_default()), fields.next())
}

/// Changes the row of an earlier period by a microsecond, for the reason that [`claim_sql`] gives.
pub(crate) fn touch_sql(call: &InTransaction) -> String {
    let name = stored(&call.key);
    let name = Hex(&name);
    format!("update tenure_results set until_us = until_us ^ 1 where name = {name}")
}

/// Writes the record. The first statement fails if the work has selected another tenant, whose
/// table would get the record: its subquery then has two rows. The second fails if the server has
/// rolled the transaction back, and the work has ignored that error.
pub(crate) fn store_sql(call: &InTransaction, tenant: &Tenant, value: &impl Value) -> String {
    let (record, keep_us) = call.success(tenant, value);
    let savepoint = &call.savepoint;
    let name = stored(&call.key);
    format!(
        "(select (select 1 union all select 2 from dual where not {DATABASE} <=> {}));
        release savepoint {savepoint}_open;
        update tenure_results set value = {}, until_us = {NOW} + {keep_us} where name = {} /*M! and @@in_transaction */;
        release savepoint {savepoint}; release savepoint {savepoint}_claim",
        Hex(&tenant.0),
        Hex(&record),
        Hex(&name)
    )
}

/// Undoes the work. The first message can be repeated. The second shows a hidden rollback.
pub(crate) fn undo_sql(call: &InTransaction) -> [String; 2] {
    let savepoint = &call.savepoint;
    [
        format!("rollback to savepoint {savepoint}"),
        format!("release savepoint {savepoint}; release savepoint {savepoint}_claim"),
    ]
}
