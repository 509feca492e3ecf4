//! Locks that belong to your own database transaction. Its commit or rollback releases them.
//!
//! ```no_run
//! use tenure_postgres::transaction;
//!
//! # async fn pay(client: &mut tokio_postgres::Client) -> Result<(), tokio_postgres::Error> {
//! let transaction = client.transaction().await?;
//! transaction::lock(&transaction, "order:42").await?;
//! // ... read and write what belongs to the order ...
//! transaction.commit().await
//! # }
//! ```
//!
//! These are the advisory locks of PostgreSQL. They exclude [session locks](crate#session-locks) with the same name, and those of the .NET
//! library DistributedLock. They do not exclude leases. They need no table, privilege or renewal, and work with every pooler.
//!
//! Use the default isolation level, `read committed`. With `repeatable read` or `serializable`, a transaction sees the data as it was at
//! its first statement. So after waiting for the lock, it would not see the changes of the previous holder.
//!
//! # Cancellation
//!
//! If the future of [`lock`] is dropped, the server continues to wait, and the transaction may still get the lock. Roll it back. To limit
//! the wait, set `lock_timeout` in the transaction.

use tokio_postgres::types::Type;
use tokio_postgres::{Error, Transaction};

use crate::session::lock_id;

const LOCK: &str = "select pg_advisory_xact_lock($1)";
const TRY_LOCK: &str = "select pg_try_advisory_xact_lock($1)";

/// Locks a name until the transaction ends. Waits while another session or transaction has locked it.
///
/// # Errors
/// The error of the statement, such as a deadlock or a timeout. Then the transaction can only be rolled back.
pub async fn lock(transaction: &Transaction<'_>, name: impl AsRef<[u8]>) -> Result<(), Error> {
    lock_by_id(transaction, lock_id(name)).await
}

/// Like [`lock`], for the id that another program passes to `pg_advisory_lock` or a similar function.
///
/// # Errors
/// See [`lock`].
pub async fn lock_by_id(transaction: &Transaction<'_>, id: i64) -> Result<(), Error> {
    transaction.query_typed(LOCK, &[(&id, Type::INT8)]).await?;
    Ok(())
}

/// Locks a name like [`lock`], but does not wait. Returns whether the name is locked now.
///
/// # Errors
/// The error of the statement.
pub async fn try_lock(
    transaction: &Transaction<'_>,
    name: impl AsRef<[u8]>,
) -> Result<bool, Error> {
    try_lock_by_id(transaction, lock_id(name)).await
}

/// Like [`try_lock`], for the id that another program passes to `pg_advisory_lock` or a similar function.
///
/// # Errors
/// The error of the statement.
pub async fn try_lock_by_id(transaction: &Transaction<'_>, id: i64) -> Result<bool, Error> {
    let rows = transaction
        .query_typed(TRY_LOCK, &[(&id, Type::INT8)])
        .await?;
    Ok(rows.first().is_some_and(|row| row.get(0)))
}

/// The same functions for transactions of [sqlx](::sqlx).
///
/// ```no_run
/// use tenure_postgres::transaction;
///
/// # async fn pay(pool: &sqlx::PgPool) -> Result<(), sqlx::Error> {
/// let mut transaction = pool.begin().await?;
/// transaction::sqlx::lock(&mut transaction, "order:42").await?;
/// // ... read and write what belongs to the order ...
/// transaction.commit().await
/// # }
/// ```
#[cfg(feature = "sqlx")]
pub mod sqlx {
    use ::sqlx::{Error, Postgres, Transaction, query, query_scalar};

    use super::{LOCK, TRY_LOCK};
    use crate::session::lock_id;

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
    pub async fn lock_by_id(
        transaction: &mut Transaction<'_, Postgres>,
        id: i64,
    ) -> Result<(), Error> {
        // Do not use a named statement, because a pooler may not know the name.
        let locked = query(LOCK).bind(id).persistent(false);
        locked.execute(&mut **transaction).await.map(drop)
    }

    /// Locks a name like [`lock`], but does not wait. Returns whether the name is locked now.
    ///
    /// # Errors
    /// The error of the statement.
    pub async fn try_lock(
        transaction: &mut Transaction<'_, Postgres>,
        name: impl AsRef<[u8]>,
    ) -> Result<bool, Error> {
        try_lock_by_id(transaction, lock_id(name)).await
    }

    /// Locks an id like [`lock_by_id`], but does not wait. Returns whether the id is locked now.
    ///
    /// # Errors
    /// The error of the statement.
    pub async fn try_lock_by_id(
        transaction: &mut Transaction<'_, Postgres>,
        id: i64,
    ) -> Result<bool, Error> {
        let locked = query_scalar(TRY_LOCK).bind(id).persistent(false);
        locked.fetch_one(&mut **transaction).await
    }
}
