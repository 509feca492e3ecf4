//! The statements of [`once`](crate::transaction::once) in a transaction of the user.
//!
//! Callers first wait for the transaction lock of the name. If they waited for the new row of a
//! result, its rollback would leave each of them with a lock on the gap in the index. They would
//! deadlock, and block the results of other names.
//!
//! Galera can end a transaction between two statements of a message, without an error. So each
//! message checks at its end that the transaction is open, and writes a record only if it is.

use tenure_client::once::{InTransaction, Value};

use crate::long_key::stored;
use crate::sql::{Hex, NOW};

/// Fails outside a transaction. After a deadlock, the server has ended the transaction, and a row
/// lock would end with its own statement.
pub(crate) const CHECK_TRANSACTION: &str =
    "savepoint tenure_open_transaction; release savepoint tenure_open_transaction";

/// Locks the row, and selects its record unless it has expired. A missing row is inserted as an
/// expired one, so that no gap is locked. Only `for update` sees the latest record with
/// `repeatable read`.
pub(crate) fn claim_sql(call: &InTransaction) -> [String; 3] {
    let savepoint = &call.savepoint;
    let name = Hex(&stored(&call.key)).to_string();
    [
        format!(
            "insert into tenure_results (name, value, until_us) values ({name}, '', 0) on duplicate key update until_us = until_us"
        ),
        format!(
            "select value from tenure_results where name = {name} and until_us > {NOW} for update"
        ),
        format!("savepoint {savepoint}; savepoint {savepoint}_open; {CHECK_TRANSACTION}"),
    ]
}

/// Writes the record. The first statement fails if the server has rolled the transaction back, and
/// the work has ignored that error.
pub(crate) fn store_sql(call: &InTransaction, value: &impl Value) -> String {
    let (record, keep_us) = call.success(value);
    let savepoint = &call.savepoint;
    let name = stored(&call.key);
    format!(
        "release savepoint {savepoint}_open;
        update tenure_results set value = {}, until_us = {NOW} + {keep_us} where name = {} /*M! and @@in_transaction */;
        release savepoint {savepoint}",
        Hex(&record),
        Hex(&name)
    )
}

/// Undoes the work.
pub(crate) fn undo_sql(call: &InTransaction) -> String {
    format!("rollback to savepoint {}", call.savepoint)
}
