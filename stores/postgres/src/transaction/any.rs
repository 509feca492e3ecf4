//! The same functions for every other driver, such as diesel or sqlx 0.8.
//!
//! Implement [`Statements`] for a wrapper around your connection, and call these functions inside a
//! transaction. Outside one, they fail. With sqlx 0.8:
//!
//! ```ignore
//! use sqlx::{Executor, Postgres, Transaction};
//! use tenure::postgres::transaction::any;
//!
//! struct Db(Transaction<'static, Postgres>);
//!
//! impl any::Statements for Db {
//!     type Error = sqlx::Error;
//!
//!     async fn execute(&mut self, sql: &str) -> sqlx::Result<()> {
//!         self.0.execute(sql).await.map(drop)
//!     }
//!
//!     async fn query(&mut self, sql: &str) -> sqlx::Result<Option<String>> {
//!         sqlx::query_scalar(sql).persistent(false).fetch_optional(&mut *self.0).await
//!     }
//! }
//!
//! let mut db = Db(pool.begin().await?);
//! any::lock(&mut db, "order:42").await?;
//! // ... read and write what belongs to the order ...
//! db.0.commit().await?;
//! ```
//!
//! The futures wait only for your driver. If that blocks, as diesel does, run them with any
//! `block_on`.

use std::fmt::Display;

use tenure_client::internal::{InTransaction, Record, Tenant, TransactionRequest, locked_or_taken};
use tenure_client::once::{Once, Value};
use tenure_client::{
    HoldTimer, TransactionLockError, TransactionLockOptions, TransactionOnceOptions,
};

use super::refusals::checked;
use crate::results::in_transaction::{
    claim_sql, gate_id, leave_check_sql, path_sql, record_sql, relevant_schemas_sql, roll_back_sql,
    store_sql, tenant_and_record, undo_sql,
};
use crate::session::lock_id;

/// The kind of store that observers see.
const STORE: &str = "postgres_transaction";
/// Fails outside a transaction, where a lock would end with its own statement.
const CHECK_TRANSACTION: &str =
    "savepoint tenure_open_transaction; release savepoint tenure_open_transaction";

/// Runs SQL in a transaction of your driver. The statements have no parameters, and contain names
/// and results only as digits.
///
/// If your wrapper gives up on a statement, as after a timeout, it must remember that and not
/// commit. [`once`] cannot tell it from a closed connection, and may return the error of the work.
pub trait Statements {
    /// The error of the driver.
    type Error: Display;

    /// Whether [`query`](Statements::query) accepts several statements, of which one returns a row.
    /// That saves round trips.
    const QUERY_TAKES_SEVERAL: bool = false;

    /// Runs statements that are separated by `;`, without preparing them.
    fn execute(&mut self, sql: &str) -> impl Future<Output = Result<(), Self::Error>>;

    /// Runs a `select` of one column of the type `text`. Returns the value in its row, or `None` if
    /// it has no row.
    fn query(&mut self, sql: &str) -> impl Future<Output = Result<Option<String>, Self::Error>>;
}

/// Locks a name until the transaction ends: see [`lock`](super::lock).
///
/// # Errors
/// The error of the statement. Then the transaction can only be rolled back.
pub async fn lock<S: Statements>(
    transaction: &mut S,
    name: impl AsRef<[u8]>,
) -> Result<(), S::Error> {
    let id = checked_id(name.as_ref(), false);
    let sql = format!("select pg_advisory_xact_lock({id})");
    transaction
        .execute(&format!("{CHECK_TRANSACTION}; {sql}"))
        .await
}

/// Locks a name like [`lock`], but does not wait.
///
/// # Errors
/// [`TransactionLockError::Taken`] if the lock is taken. Otherwise, the error of the statement.
pub async fn try_lock<S: Statements>(
    transaction: &mut S,
    name: impl AsRef<[u8]>,
) -> Result<(), TransactionLockError<S::Error>> {
    let id = checked_id(name.as_ref(), false);
    locked_or_taken(lock_if_free(transaction, &id).await?)
}

/// Locks a name with a time limit and observers: see [`lock_with`](super::lock_with).
///
/// # Errors
/// See [`lock`].
pub async fn lock_with<S: Statements>(
    transaction: &mut S,
    name: impl AsRef<[u8]>,
    options: &TransactionLockOptions,
) -> Result<HoldTimer, TransactionLockError<S::Error>> {
    let mut call = TransactionRequest::start(STORE, name.as_ref(), options);
    let id = checked_id(name.as_ref(), call.allows_repeatable_read());
    loop {
        let locked = lock_within(transaction, &id, call.next_wait_ms()).await;
        if let Some(timer) = call.handle(locked)? {
            return Ok(timer);
        }
    }
}

/// Returns the expression for the id of a name.
fn checked_id(name: &[u8], allows_repeatable_read: bool) -> String {
    checked(
        &format!("'{}'::int8", lock_id(name)),
        allows_repeatable_read,
    )
}

/// Returns whether the id is locked now.
async fn lock_if_free<S: Statements>(transaction: &mut S, id: &str) -> Result<bool, S::Error> {
    let sql = format!("select pg_try_advisory_xact_lock({id})::text");
    let is_locked = select_after(transaction, CHECK_TRANSACTION, &sql).await?;
    Ok(is_locked.as_deref() == Some("true"))
}

async fn lock_within<S: Statements>(
    transaction: &mut S,
    id: &str,
    wait_ms: u32,
) -> Result<bool, S::Error> {
    let is_locked = lock_if_free(transaction, id).await?;
    if is_locked || wait_ms == 0 {
        return Ok(is_locked);
    }
    transaction.execute(&wait_sql(id, wait_ms)).await?;
    lock_if_free(transaction, id).await
}

/// Returns a statement that waits for a lock. Its timeout does not abort the transaction.
fn wait_sql(id: &str, wait_ms: impl Display) -> String {
    format!(
        "do $$ declare own_timeout text := current_setting('lock_timeout'); begin
        perform set_config('lock_timeout', ({wait_ms})::text, true);
        perform pg_advisory_xact_lock({id});
        perform set_config('lock_timeout', own_timeout, true);
        exception when lock_not_available then null; end $$"
    )
}

/// Like [`wait_sql`], for the gate of an HTTP request. It ends well before `statement_timeout`, which
/// would turn a refusal into an error.
pub(super) fn wait_for_gate_sql(call: &InTransaction, limit_ms: u32) -> String {
    let half = "(extract(epoch from current_setting('statement_timeout')::interval) * 500)::int8";
    wait_sql(
        &gate_id(call),
        format!("least({limit_ms}, nullif({half}, 0))"),
    )
}

/// Runs `work` exactly once, together with this transaction: see [`once`](super::once).
///
/// If your wrapper has a lifetime, the future is not `Send` with a closure as the work. Pass an
/// `async fn` instead, or let the wrapper own its transaction.
///
/// # Errors
/// See [`once`](super::once).
pub async fn once<S: Statements, T: Value, E: From<tenure_client::Error> + From<S::Error>>(
    transaction: &mut S,
    name: impl AsRef<[u8]>,
    keep: impl Into<TransactionOnceOptions>,
    work: impl AsyncFnOnce(&mut S) -> Result<T, E>,
) -> Result<Once<T>, E> {
    let call = InTransaction::new(name.as_ref(), keep.into())?;
    let digits = claim::<S, E>(transaction, &call).await?;
    let (tenant, record) = tenant_and_record(&digits);
    if let Some(record) = call.done(record) {
        // Other callers need not wait for this transaction.
        transaction.execute(&undo_sql(&call)).await?;
        return replay(transaction, &call, &tenant, &record).await;
    }

    call.begin_work();
    match work(transaction).await {
        Ok(value) => {
            let (record, keep_us) = call.success(&tenant, &value);
            let Err(error) = store::<S, E>(transaction, &call, &tenant, &record, keep_us).await
            else {
                return Ok(InTransaction::ran(value));
            };
            let undone = undo::<S, E>(transaction, &call).await;
            match error {
                // Even if the undo has failed, the caller must roll back after this error.
                NotStored::Driver(error) => Err(error),
                NotStored::OtherTenant => undone.and(Err(tenant.switched().into())),
            }
        }
        Err(error) => {
            // After a failed undo, a commit can silently become a rollback.
            undo::<S, E>(transaction, &call).await?;
            Err(error)
        }
    }
}

/// Locks the name, and returns the value of [`record_sql`].
async fn claim<S: Statements, E: From<tenure_client::Error> + From<S::Error>>(
    transaction: &mut S,
    call: &InTransaction,
) -> Result<String, E> {
    let (claim, record) = (claim_sql(call), record_sql(call, call.attempt.is_some()));
    let first = format!("savepoint {}; {claim}", call.savepoint);
    let found = select_after(transaction, &first, &record).await?;
    let (None, Some(attempt)) = (&found, &call.attempt) else {
        return Ok(found.unwrap_or_default());
    };

    let wait = attempt.wait();
    let again = format!("{}; {claim}", wait_for_gate_sql(call, wait.limit_ms));
    let found = select_after(transaction, &again, &record).await?;
    wait.end();
    if let Some(found) = found {
        return Ok(found);
    }
    transaction.execute(&undo_sql(call)).await?;
    Err(attempt.give_up(&call.name).into())
}

/// Returns the result in a record, unless that is another tenant's.
pub(super) async fn replay<
    S: Statements,
    T: Value,
    E: From<tenure_client::Error> + From<S::Error>,
>(
    transaction: &mut S,
    call: &InTransaction,
    tenant: &Tenant,
    record: &Record,
) -> Result<Once<T>, E> {
    if let Some(other) = call.other_path(tenant, record)?
        && !is_same_tenant(transaction, tenant, &other).await?
    {
        return Err(tenant.refuse(&other).into());
    }
    Ok(record.replay()?)
}

/// Why the record of a success was not written.
enum NotStored<E> {
    Driver(E),
    OtherTenant,
}

async fn store<S: Statements, E: From<S::Error>>(
    transaction: &mut S,
    call: &InTransaction,
    tenant: &Tenant,
    record: &[u8],
    keep_us: i64,
) -> Result<(), NotStored<E>> {
    let driver = |error| NotStored::Driver(E::from(error));
    let sql = |path: &Tenant| store_sql(call, path, record, keep_us);
    let Err(error) = transaction.execute(&sql(tenant)).await.map_err(driver) else {
        return Ok(());
    };

    // Only a changed path pays for reading the catalog.
    let path = select_after(transaction, &leave_check_sql(call), &path_sql())
        .await
        .ok();
    let Some((path, _)) = path.flatten().as_deref().map(tenant_and_record) else {
        return Err(error);
    };
    if path == *tenant {
        return Err(error);
    }
    if !is_same_tenant(transaction, tenant, &path)
        .await
        .map_err(driver)?
    {
        return Err(NotStored::OtherTenant);
    }
    transaction.execute(&sql(&path)).await.map_err(driver)
}

/// Returns whether two paths are those of one tenant.
async fn is_same_tenant<S: Statements>(
    transaction: &mut S,
    own: &Tenant,
    other: &Tenant,
) -> Result<bool, S::Error> {
    if own.matches(other) {
        return Ok(true);
    }
    // Equal, because a tenant whose schema is still empty would otherwise match each longer path.
    let digits = transaction
        .query(&relevant_schemas_sql([own, other]))
        .await?;
    let (own, other) = tenant_and_record(&digits.unwrap_or_default());
    Ok(other == Some(own.0))
}

/// Undoes the work. Also succeeds if the connection has ended, because nothing can commit then.
async fn undo<S: Statements, E: From<S::Error>>(
    transaction: &mut S,
    call: &InTransaction,
) -> Result<(), E> {
    // sqlx may send nothing, and return the error of a statement that the work has dropped. So the
    // rollback is sent twice. The release is not: it may have run despite an error.
    let has_answered = transaction.execute(&roll_back_sql(call)).await.is_ok();
    let Err(failure) = transaction.execute(&undo_sql(call)).await.map_err(E::from) else {
        return Ok(());
    };

    // Even an aborted transaction accepts an empty statement.
    if has_answered || transaction.execute(";").await.is_ok() {
        return Err(failure);
    }
    Ok(())
}

/// Runs `before`, and returns the value of `select`.
async fn select_after<S: Statements>(
    transaction: &mut S,
    before: &str,
    select: &str,
) -> Result<Option<String>, S::Error> {
    if S::QUERY_TAKES_SEVERAL {
        return transaction.query(&format!("{before}; {select}")).await;
    }
    transaction.execute(before).await?;
    transaction.query(select).await
}
