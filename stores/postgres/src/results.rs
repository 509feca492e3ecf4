//! The table `tenure_results`, which contains the stored results of `once`.

pub(crate) mod in_transaction;

use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::engine::{Bytes, ResultChange};

use crate::batch::{SHORT_LOCK_TIMEOUT, WAIT_FOR_DISK};
use crate::decode::hex;
use crate::error::{Cause, PostgresError};
use crate::message::{self, Message, bytes, list, number};
use crate::table::{PostgresTable, micros, now};

/// How long a holder's change waits for a locked row or table. A transaction of the user can lock
/// them for long, all other commands wait meanwhile, and the holder tries again anyway.
const HOLDER_LOCK_TIMEOUT: Duration = Duration::from_millis(20);

pub(crate) const READ: &str = concat!(
    "select (select encode(value, 'hex') from tenure_results where key = asked.key and until_us > ",
    now!(),
    ")
    from unnest(KEYS) with ordinality asked (key, place) order by asked.place"
);

/// Selects a row if `TOKEN` holds the lock. The row stays locked, so the next holder gets the lock
/// only after the commit.
macro_rules! holder {
    () => {
        "with holder as materialized (select from tenure_locks where key = KEY and token = TOKEN for update)"
    };
}

// Each of the next statements selects a row if its reply is `true`.

pub(crate) const STORE: &str = concat!(
    holder!(), " insert into tenure_results (key, value, until_us) select KEY, RECORD, ", now!(), " + KEEP from holder
    on conflict (key) do update set value = excluded.value, until_us = excluded.until_us returning 1"
);

pub(crate) const REMOVE: &str = concat!(
    holder!(),
    ", removed as (delete from tenure_results where key = KEY and exists (select from holder)) select 1 from holder"
);

pub(crate) const FORGET: &str = concat!(
    "delete from tenure_results where key = KEY and until_us > ",
    now!(),
    " returning 1"
);

pub(crate) fn read(
    table: &PostgresTable<'_>,
    keys: &[Bytes],
) -> Result<Vec<Option<Bytes>>, PostgresError> {
    let rows = table.execute(READ, &[list("KEYS", keys.iter().map(|key| Some(&**key)))])?;
    Ok(rows.iter().map(|row| hex(row.get(0))).collect())
}

/// Makes the changes in one transaction.
pub(crate) fn change(
    table: &PostgresTable<'_>,
    changes: &[(Bytes, ResultChange)],
) -> Result<Vec<bool>, PostgresError> {
    let lock_timeout = if changes.iter().any(|(_, change)| change.token.is_some()) {
        HOLDER_LOCK_TIMEOUT
    } else {
        SHORT_LOCK_TIMEOUT
    };
    let mut message = Message::new(table.connection, lock_timeout.min(table.timeout / 4 * 3));
    // Rows are locked in the order of their keys, so that two clients cannot block each other.
    let mut order = Vec::from_iter(0..changes.len());
    order.sort_by_key(|at| &changes[*at].0);
    let mut statements = vec![0; changes.len()];
    for at in order {
        let (key, ResultChange { token, value, .. }) = &changes[at];
        let statement = match (token, value) {
            (None, _) => FORGET,
            (Some(_), None) => REMOVE,
            (Some(_), Some(_)) => STORE,
        };
        let values = [
            bytes("KEY", Some(key)),
            bytes("TOKEN", token.as_deref()),
            bytes("RECORD", value.as_ref().map(|(record, _)| &**record)),
            number("KEEP", value.as_ref().map(|(_, keep)| micros(*keep))),
        ];
        statements[at] = message.add(statement, &values);
    }
    message.add(WAIT_FOR_DISK, &[]);
    let rows = message::execute_all(table.connection, table.timeout, &[message]).remove(0)?;
    Ok(statements.iter().map(|at| !rows[*at].is_empty()).collect())
}

/// Returns the error for a missing table. Locks still work, so it does not end the connection.
pub(crate) fn no_table() -> PostgresError {
    let advice = "create tenure_results in the schema of tenure_locks, as `tenure schema` shows";
    PostgresError::advised(
        StoreFault::NoResultsTable,
        advice,
        "tenure_results is missing",
    )
}

/// Names this table in an error, and keeps a missing privilege for it from ending the connection.
pub(crate) fn explain(error: PostgresError) -> PostgresError {
    let advice = "grant this user select, insert, update and delete on tenure_results, as `tenure \
        schema` shows";
    match error.cause {
        Cause::ResultsDenied => {
            PostgresError::advised(StoreFault::ResultsDenied, advice, error.text)
        }
        Cause::ResultsProtected => PostgresError {
            fault: StoreFault::ResultsDenied,
            maybe_executed: false,
            cause: Cause::Other,
            ..error
        },
        Cause::Locked => PostgresError::advised(
            StoreFault::Busy,
            "end the transaction that has locked tenure_results, tenure_locks or a row of them",
            error.text,
        ),
        _ => error,
    }
}
