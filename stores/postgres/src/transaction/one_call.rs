//! The part of `commit_once` that is the same for each driver.

use tenure_client::internal::{InTransaction, Tenant};
use tenure_client::once::{Once, Value};

use super::any::{Statements, replay, wait_for_gate_sql};
use crate::results::in_transaction::{gate_id, look_sql, tenant_and_record};

/// What a transaction has found for its key.
pub(super) enum Found<T> {
    /// It has the gate, and must run the work for this tenant.
    Free(Tenant),
    Done(Once<T>),
}

/// Looks for the record, in a transaction that has done nothing else. `begin` precedes that in the
/// same message.
pub(super) async fn look<
    S: Statements,
    T: Value,
    E: From<tenure_client::Error> + From<S::Error>,
>(
    transaction: &mut S,
    begin: &str,
    call: &InTransaction,
) -> Result<Found<T>, E> {
    let (look, gate) = (look_sql(call), gate_id(call));
    let mut found = transaction.query(&format!("{begin}{look}")).await?;
    let digits = loop {
        if let Some(digits) = found {
            break digits;
        }
        // Only a new transaction sees the other's commit at every isolation level. That frees the
        // gate again, so another waiter may get it.
        let after = |wait_sql| format!("{wait_sql}; commit and chain; {look}");
        found = match &call.attempt {
            Some(attempt) => {
                let wait = attempt.wait();
                let again = after(wait_for_gate_sql(call, wait.limit_ms));
                let found = transaction.query(&again).await?;
                wait.end();
                Some(found.ok_or_else(|| attempt.give_up(&call.name))?)
            }
            None => {
                let again = after(format!(
                    "select where pg_advisory_xact_lock({gate}) is null"
                ));
                transaction.query(&again).await?
            }
        };
    };

    let (tenant, record) = tenant_and_record(&digits);
    if let Some(record) = call.done(record) {
        return replay(transaction, call, &tenant, &record)
            .await
            .map(Found::Done);
    }
    call.begin_work();
    Ok(Found::Free(tenant))
}
