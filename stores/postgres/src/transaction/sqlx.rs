//! The same functions for transactions of sqlx 0.9. For other versions, see [`any`].
//!
//! ```no_run
//! use tenure::postgres::transaction;
//!
//! # async fn pay(pool: &sqlx::PgPool) -> Result<(), sqlx::Error> {
//! let mut transaction = pool.begin().await?;
//! transaction::sqlx::lock(&mut transaction, "order:42").await?;
//! // ... read and write what belongs to the order ...
//! transaction.commit().await
//! # }
//! ```

use ::sqlx::{
    AssertSqlSafe, Error, Executor as _, PgPool, Postgres, Row as _, Transaction, query,
    query_scalar,
};
use tenure_client::internal::{InTransaction, RequestKey, locked_or_taken};
use tenure_client::once::{Once, Value};
use tenure_client::{
    HoldTimer, TransactionLockError, TransactionLockOptions, TransactionOnceOptions,
};

use super::one_call::{Found, look};
use super::{LOCK, TRY_LOCK, any};
use crate::results::in_transaction::insert_sql;
use crate::session::lock_id;
use crate::sweep;

/// Locks a name until the transaction ends: see [`lock`](super::lock).
///
/// # Errors
/// The error of the statement. Then the transaction can only be rolled back.
pub async fn lock(
    transaction: &mut Transaction<'_, Postgres>,
    name: impl AsRef<[u8]>,
) -> Result<(), Error> {
    lock_by_id(transaction, lock_id(name)).await
}

/// Locks an id until the transaction ends: see [`lock_by_id`](super::lock_by_id).
///
/// # Errors
/// See [`lock`].
pub async fn lock_by_id(transaction: &mut Transaction<'_, Postgres>, id: i64) -> Result<(), Error> {
    // Do not use a named statement, because a pooler may not know the name.
    let locked = query(LOCK.as_str()).bind(id).persistent(false);
    locked.execute(&mut **transaction).await.map(drop)
}

/// Locks a name like [`lock`], but does not wait.
///
/// # Errors
/// [`TransactionLockError::Taken`] if the lock is taken. Otherwise, the error of the statement.
pub async fn try_lock(
    transaction: &mut Transaction<'_, Postgres>,
    name: impl AsRef<[u8]>,
) -> Result<(), TransactionLockError<Error>> {
    try_lock_by_id(transaction, lock_id(name)).await
}

/// Locks an id like [`lock_by_id`], but does not wait.
///
/// # Errors
/// [`TransactionLockError::Taken`] if the lock is taken. Otherwise, the error of the statement.
pub async fn try_lock_by_id(
    transaction: &mut Transaction<'_, Postgres>,
    id: i64,
) -> Result<(), TransactionLockError<Error>> {
    let locked = query_scalar(TRY_LOCK.as_str()).bind(id).persistent(false);
    locked_or_taken(locked.fetch_one(&mut **transaction).await?)
}

/// Locks a name with a time limit and observers: see [`lock_with`](super::lock_with).
///
/// # Errors
/// See [`lock`].
pub async fn lock_with(
    transaction: &mut Transaction<'_, Postgres>,
    name: impl AsRef<[u8]>,
    options: &TransactionLockOptions,
) -> Result<HoldTimer, TransactionLockError<Error>> {
    any::lock_with(transaction, name, options).await
}

/// Runs `work` exactly once, together with this transaction: see [`once`](super::once).
///
/// # Errors
/// See [`once`](super::once).
pub async fn once<T: Value, E: From<tenure_client::Error> + From<Error>>(
    transaction: &mut Transaction<'_, Postgres>,
    name: impl AsRef<[u8]>,
    keep: impl Into<TransactionOnceOptions>,
    work: impl AsyncFnOnce(&mut Transaction<'_, Postgres>) -> Result<T, E>,
) -> Result<Once<T>, E> {
    any::once(transaction, name, keep, work).await
}

/// Runs `work` in a new transaction and commits it, exactly once for each key: see
/// [`commit_once`](super::commit_once). This adds three round trips to those of the work.
///
/// # Errors
/// See [`commit_once`](super::commit_once).
pub async fn commit_once<T: Value, E: From<tenure_client::Error> + From<Error>>(
    pool: &PgPool,
    key: &impl RequestKey,
    work: impl AsyncFnOnce(&mut Transaction<'_, Postgres>) -> Result<T, E>,
) -> Result<T, E> {
    let (name, keep) = key.record();
    let call = InTransaction::new(name.as_bytes(), keep.into())?;
    // sqlx has to know of the transaction, or a nested one would commit it. Its `begin_with` drops
    // rows, so the look is a message of its own.
    let mut transaction = pool.begin().await?;
    let result = match look::<_, _, E>(&mut transaction, "", &call).await? {
        Found::Done(stored) => stored,
        Found::Free(tenant) => {
            let value = key.bind(work(&mut transaction).await?);
            // sqlx must end a transaction itself, so it gets an empty one.
            let commit = format!("{}; commit and chain", insert_sql(&call, &tenant, &value));
            any::Statements::execute(&mut transaction, &commit).await?;
            InTransaction::ran(value)
        }
    };
    // A drop would count as a rollback in the server's statistics. The pool spawns its own tasks
    // with this hidden function, which finds the user's runtime.
    drop(::sqlx::__rt::spawn(transaction.commit()));
    Ok(key.check(result)?)
}

/// Deletes the expired records of [`once`]: see [`delete_expired`](super::delete_expired).
///
/// # Errors
/// The error of a statement.
pub async fn delete_expired(pool: &PgPool) -> Result<u64, Error> {
    let mut total = 0;
    while let count @ 1.. = pool.execute(sweep::RESULTS).await?.rows_affected() {
        total += count;
    }
    Ok(total)
}

impl any::Statements for Transaction<'_, Postgres> {
    type Error = Error;
    const QUERY_TAKES_SEVERAL: bool = true;

    async fn execute(&mut self, sql: &str) -> Result<(), Error> {
        self.fetch_all(AssertSqlSafe(sql)).await.map(drop)
    }

    async fn query(&mut self, sql: &str) -> Result<Option<String>, Error> {
        let rows = self.fetch_all(AssertSqlSafe(sql)).await?;
        rows.first().map(|row| row.try_get(0)).transpose()
    }
}
