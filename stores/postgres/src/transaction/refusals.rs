//! Makes the statement of a lock fail if the lock could not protect its transaction.
//!
//! Plain SQL cannot raise an error, so a cast of its text fails. That needs no further round trip,
//! and no privilege.

/// A standby has locks of its own, so it would grant one that is held on the primary.
const STANDBY: &str = "when pg_is_in_recovery() then \
    'Tenure: a lock on a standby excludes nobody on the primary. Run this transaction on the primary'";

/// The statement that waits has already taken the snapshot. `serializable` has that snapshot too,
/// but fails instead of committing a wrong decision.
const REPEATABLE_READ: &str = "when current_setting('transaction_isolation') = 'repeatable read' then \
    'Tenure: at repeatable read, a lock hides the changes of its previous holder. Use read committed, \
    or TransactionLockOptions::allow_repeatable_read to only run alone'";

/// Returns an expression for `id` that fails in a transaction that the lock cannot protect.
pub(super) fn checked(id: &str, allows_repeatable_read: bool) -> String {
    let level = if allows_repeatable_read {
        ""
    } else {
        REPEATABLE_READ
    };
    format!("{id} + (case {STANDBY} {level} else '0' end)::int8")
}
