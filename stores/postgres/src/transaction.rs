//! Locks that belong to your own database transaction. Its commit or rollback releases them.
//! [`once`] runs work exactly once, together with such a transaction.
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
//! the wait, use [`lock_with`].

use tenure_client::internal::TransactionRequest;
use tenure_client::once::{InTransaction, Keep, Once, Value};
use tenure_client::{Attempt, HoldTimer, TransactionLockOptions};
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, SimpleQueryMessage, Transaction};

use crate::message::hex;
use crate::results::in_transaction::{claim_sql, store_sql, undo_sql};
use crate::session::lock_id;
use crate::sweep;

/// The kind of store that observers see.
const STORE: &str = "postgres_transaction";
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

/// Locks a name like [`lock`], with a time limit and observers. After the limit, it returns
/// [`Attempt::Held`], and the transaction can continue.
///
/// The wait uses PL/pgSQL. It ignores `lock_timeout`, but `statement_timeout` applies.
///
/// # Errors
/// See [`lock`].
pub async fn lock_with(
    transaction: &Transaction<'_>,
    name: impl AsRef<[u8]>,
    options: &TransactionLockOptions,
) -> Result<Attempt<HoldTimer>, Error> {
    let mut call = TransactionRequest::start(STORE, name.as_ref(), options);
    loop {
        let locked = lock_within(transaction, lock_id(name.as_ref()), call.next_wait_ms()).await;
        if let Some(attempt) = call.handle(locked)? {
            return Ok(attempt);
        }
    }
}

async fn lock_within(transaction: &Transaction<'_>, id: i64, wait_ms: u32) -> Result<bool, Error> {
    let is_locked = try_lock_by_id(transaction, id).await?;
    if is_locked || wait_ms == 0 {
        return Ok(is_locked);
    }
    execute(transaction, wait_sql(id, wait_ms)).await?;
    try_lock_by_id(transaction, id).await
}

/// Returns a statement that waits for a lock. Its timeout does not abort the transaction.
fn wait_sql(id: i64, wait_ms: u32) -> String {
    format!(
        "do $$ declare own_timeout text := current_setting('lock_timeout'); begin
        perform set_config('lock_timeout', '{wait_ms}', true);
        perform pg_advisory_xact_lock('{id}'::int8);
        perform set_config('lock_timeout', own_timeout, true);
        exception when lock_not_available then null; end $$"
    )
}

/// Runs `work` in this transaction, unless it has already succeeded under this name. Stores its result for `keep`, and returns it to every
/// caller. The record commits together with what the work has written, so that happens **exactly once**.
///
/// ```no_run
/// use std::time::Duration;
/// use tenure_postgres::transaction;
///
/// # async fn pay(client: &mut tokio_postgres::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut transaction = client.transaction().await?;
/// let payment = transaction::once(&mut transaction, "order:42:pay", Duration::from_secs(86_400), async |transaction| {
///     let row = transaction.query_one("insert into payments (order_id) values (42) returning id", &[]).await?;
///     Ok::<i64, Box<dyn std::error::Error>>(row.get(0))
/// })
/// .await?;
/// transaction.commit().await?;
/// println!("payment {}", payment.value);
/// # Ok(()) }
/// ```
///
/// Write the work as an async closure: `async |t| insert(t).await`, not `|t| insert(t)`. Its error
/// type must hold the errors of Tenure and of the driver, as `anyhow::Error` does. In a web handler,
/// `IdempotencyKey` of `tenure-http` gives the name, and binds the result to the request.
///
/// A concurrent caller waits until this transaction ends. It then gets the result, or runs the work after a rollback or a crash. If the
/// work returns an error, its writes are undone and nothing is stored, even if you commit. Effects outside this database can repeat.
///
/// With `repeatable read` or `serializable`, a caller that has waited gets a serialization failure instead of the result. Repeat its
/// transaction.
///
/// The record is in the table `tenure_results`, which [`CREATE_TABLES`](crate::CREATE_TABLES) creates. A client with the default prefix
/// can [show](tenure_client::Locks::last_run) and [forget](tenure_client::Locks::forget) it. Clients with leases also delete expired
/// records; without one, call [`delete_expired`]. This function does not wait for work under a lease, so use each name either here or with
/// [`Locks::once`](tenure_client::Locks::once).
///
/// # Errors
/// The error of the work or of a statement. [`Misconfigured`](tenure_client::Error::Misconfigured) if the name or `keep` is not valid, and
/// [`NoResult`](tenure_client::Error::NoResult).
///
/// # Cancellation
/// If the future is dropped, roll the transaction back. A commit would keep a part of the work without a record.
pub async fn once<T: Value, E: From<tenure_client::Error> + From<Error>>(
    // Exclusive, because a rollback to the savepoint would also undo statements that run at the same time.
    transaction: &mut Transaction<'_>,
    name: impl AsRef<[u8]>,
    keep: impl Into<Keep>,
    work: impl AsyncFnOnce(&mut Transaction<'_>) -> Result<T, E>,
) -> Result<Once<T>, E> {
    let call = InTransaction::new(name.as_ref(), &keep.into())?;
    if let Some(record) = call.done(execute(transaction, claim_sql(&call)).await?) {
        // Other callers need not wait for this transaction.
        execute(transaction, undo_sql(&call)).await?;
        return Ok(record.replay()?);
    }
    let error = match work(transaction).await {
        Ok(value) => match execute(transaction, store_sql(&call, &value)).await {
            Ok(_) => return Ok(InTransaction::ran(value)),
            Err(error) => error.into(),
        },
        Err(error) => error,
    };
    // If this fails, the transaction cannot commit.
    let _ = execute(transaction, undo_sql(&call)).await;
    Err(error)
}

/// Deletes the expired records of [`once`], and returns how many there were. If no client has its leases
/// in this database, call this now and then, outside any transaction. It waits for no running work.
///
/// # Errors
/// The error of a statement. The user needs `delete` on `tenure_results`.
pub async fn delete_expired(client: &Client) -> Result<u64, Error> {
    let mut total = 0;
    while let count @ 1.. = client.execute_typed(sweep::RESULTS, &[]).await? {
        total += count;
    }
    Ok(total)
}

/// Executes statements in one round trip, and returns the record that they select.
async fn execute(transaction: &Transaction<'_>, sql: String) -> Result<Option<Vec<u8>>, Error> {
    let reply = transaction.simple_query(&sql).await?;
    Ok(reply.iter().find_map(|part| match part {
        SimpleQueryMessage::Row(row) => Some(hex(row.get(0))?.to_vec()),
        _ => None,
    }))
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
    use ::sqlx::{
        AssertSqlSafe, Error, Executor as _, PgPool, Postgres, Row as _, Transaction, query,
        query_scalar,
    };
    use tenure_client::internal::TransactionRequest;
    use tenure_client::once::{InTransaction, Keep, Once, Value};
    use tenure_client::{Attempt, HoldTimer, TransactionLockOptions};

    use super::{LOCK, STORE, TRY_LOCK, claim_sql, hex, store_sql, undo_sql, wait_sql};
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

    /// Locks a name with a time limit and observers: see [`lock_with`](super::lock_with).
    ///
    /// # Errors
    /// See [`lock`].
    pub async fn lock_with(
        transaction: &mut Transaction<'_, Postgres>,
        name: impl AsRef<[u8]>,
        options: &TransactionLockOptions,
    ) -> Result<Attempt<HoldTimer>, Error> {
        let mut call = TransactionRequest::start(STORE, name.as_ref(), options);
        loop {
            let locked =
                lock_within(transaction, lock_id(name.as_ref()), call.next_wait_ms()).await;
            if let Some(attempt) = call.handle(locked)? {
                return Ok(attempt);
            }
        }
    }

    async fn lock_within(
        transaction: &mut Transaction<'_, Postgres>,
        id: i64,
        wait_ms: u32,
    ) -> Result<bool, Error> {
        let is_locked = try_lock_by_id(transaction, id).await?;
        if is_locked || wait_ms == 0 {
            return Ok(is_locked);
        }
        execute(transaction, wait_sql(id, wait_ms)).await?;
        try_lock_by_id(transaction, id).await
    }

    /// Runs `work` exactly once, together with this transaction: see [`once`](super::once).
    ///
    /// # Errors
    /// See [`once`](super::once).
    pub async fn once<T: Value, E: From<tenure_client::Error> + From<Error>>(
        transaction: &mut Transaction<'_, Postgres>,
        name: impl AsRef<[u8]>,
        keep: impl Into<Keep>,
        work: impl AsyncFnOnce(&mut Transaction<'_, Postgres>) -> Result<T, E>,
    ) -> Result<Once<T>, E> {
        let call = InTransaction::new(name.as_ref(), &keep.into())?;
        if let Some(record) = call.done(execute(transaction, claim_sql(&call)).await?) {
            // Other callers need not wait for this transaction.
            execute(transaction, undo_sql(&call)).await?;
            return Ok(record.replay()?);
        }
        let error = match work(transaction).await {
            Ok(value) => match execute(transaction, store_sql(&call, &value)).await {
                Ok(_) => return Ok(InTransaction::ran(value)),
                Err(error) => error.into(),
            },
            Err(error) => error,
        };
        // If this fails, the transaction cannot commit.
        let _ = execute(transaction, undo_sql(&call)).await;
        Err(error)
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

    async fn execute(
        transaction: &mut Transaction<'_, Postgres>,
        sql: String,
    ) -> Result<Option<Vec<u8>>, Error> {
        let rows = transaction.fetch_all(AssertSqlSafe(sql)).await?;
        let record = rows.first().map(|row| row.try_get(0)).transpose()?;
        Ok(hex(record).map(|record| record.to_vec()))
    }
}
