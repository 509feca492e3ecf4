//! Locks that belong to your own database transaction. Its commit or rollback releases them.
//! [`once`] runs work exactly once, together with such a transaction.
//!
//! ```no_run
//! use mysql_async::TxOpts;
//! use tenure_mysql::transaction;
//!
//! # async fn pay(conn: &mut mysql_async::Conn) -> Result<(), mysql_async::Error> {
//! let mut transaction = conn.start_transaction(TxOpts::default()).await?;
//! transaction::lock(&mut transaction, "order:42").await?;
//! // ... read and write what belongs to the order ...
//! transaction.commit().await
//! # }
//! ```
//!
//! MySQL and MariaDB have no such locks, so this module locks a row of the table `tenure_transactions`.
//! [`CREATE_TABLES`](crate::CREATE_TABLES) creates this table. Transaction locks exclude only each other. They do not exclude leases,
//! [session locks](crate#session-locks) or locks of the .NET library DistributedLock.
//!
//! The table has 16,384 rows, and each name belongs to one of them. Two different names share a row with a probability of 1 in 16,384. Then
//! one of them waits for the other. In return, no transaction has to create a row, which could cause a deadlock. If the rows
//! were deleted, [`try_lock`] refuses free names. Execute `CREATE_TABLES` again to restore the rows.
//!
//! Lock first, then read. With the default isolation level `repeatable read`, a transaction sees the data as it was at its first `select`.
//!
//! # Clusters with several writers
//!
//! In Galera, and in Group Replication with several primaries, these locks exclude only clients of
//! the same node. The first call in a process checks for such a cluster, and so does one call a
//! minute after it. If one is found, the process prints one warning on standard error.
//!
//! # Cancellation
//!
//! If the future of [`lock`] is dropped, the server continues to wait, and the transaction may still get the lock. Roll it back. The server
//! gives up after `innodb_lock_wait_timeout`, 50 s by default. To set another limit, use [`lock_with`].

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, Transaction};
use sha2::{Digest as _, Sha256};
use tenure_client::internal::TransactionRequest;
use tenure_client::once::{InTransaction, Keep, Once, Value};
use tenure_client::{Attempt, HoldTimer, TransactionLockOptions};

use crate::cluster::{Cluster, FIND_CLUSTER};
use crate::results::Sweep;
use crate::results::in_transaction::{claim_sql, store_sql, undo_sql};
use crate::table::value;
use crate::{connection, warning};

/// Fails outside a transaction. After a deadlock, the server has ended the transaction, and a row lock would end with its own statement.
pub(crate) const CHECK_TRANSACTION: &str =
    "savepoint tenure_open_transaction; release savepoint tenure_open_transaction";
/// The kind of store that observers see.
const STORE: &str = "mysql_transaction";
/// The errors of `innodb_lock_wait_timeout`, `max_statement_time` and `max_execution_time`.
const TIMEOUTS: [u16; 3] = [1205, 1969, 3024];
/// Fails if a timeout has rolled the transaction back.
const END_WAIT: &str = "release savepoint tenure_wait";
/// The number of rows in the table.
const SLOTS: u16 = 16_384;

/// Locks a name until the transaction ends. Waits while another transaction has locked it.
///
/// # Errors
/// The error of the statement, such as a deadlock or a timeout. After a deadlock, the server has rolled back the whole transaction and
/// released its locks. Further calls fail with error 1305, so start a new transaction.
pub async fn lock(transaction: &mut Transaction<'_>, name: impl AsRef<[u8]>) -> Result<(), Error> {
    warn_of_cluster(transaction).await?;
    transaction.query_drop(lock_sql(name)).await
}

/// Locks a name like [`lock`], but does not wait. Returns whether the name is locked now. Needs MySQL 8 or MariaDB 10.6.
///
/// # Errors
/// The error of the statement.
pub async fn try_lock(
    transaction: &mut Transaction<'_>,
    name: impl AsRef<[u8]>,
) -> Result<bool, Error> {
    warn_of_cluster(transaction).await?;
    let row: Option<u16> = transaction.query_first(try_lock_sql(name)).await?;
    Ok(row.is_some())
}

/// Locks a name like [`lock`], with a time limit and observers. After the limit, it returns
/// [`Attempt::Held`], and the transaction can continue.
///
/// Needs MySQL 8 or MariaDB 10.6. The wait can be longer than `innodb_lock_wait_timeout`.
///
/// # Errors
/// See [`lock`].
pub async fn lock_with(
    transaction: &mut Transaction<'_>,
    name: impl AsRef<[u8]>,
    options: &TransactionLockOptions,
) -> Result<Attempt<HoldTimer>, Error> {
    let mut call = TransactionRequest::start(STORE, name.as_ref(), options);
    loop {
        let locked = lock_within(transaction, name.as_ref(), call.next_wait_ms()).await;
        if let Some(attempt) = call.handle(locked)? {
            return Ok(attempt);
        }
    }
}

async fn lock_within(
    transaction: &mut Transaction<'_>,
    name: &[u8],
    wait_ms: u32,
) -> Result<bool, Error> {
    let is_locked = try_lock(transaction, name).await?;
    if is_locked || wait_ms == 0 {
        return Ok(is_locked);
    }
    match execute(transaction, wait_sql(name, wait_ms)).await {
        Err(Error::Server(error)) if TIMEOUTS.contains(&error.code) => {}
        result => return result.map(|_| true),
    }
    execute(transaction, END_WAIT.to_owned()).await?;
    // The server can grant the lock while it ends the statement.
    try_lock(transaction, name).await
}

/// Runs `work` in this transaction, unless it has already succeeded under this name. Stores its result for `keep`, and returns it to every
/// caller. The record commits together with what the work has written, so that happens **exactly once**.
///
/// ```no_run
/// use std::time::Duration;
/// use mysql_async::TxOpts;
/// use mysql_async::prelude::Queryable;
/// use tenure_mysql::transaction;
///
/// # async fn pay(conn: &mut mysql_async::Conn) -> Result<(), Box<dyn std::error::Error>> {
/// let mut transaction = conn.start_transaction(TxOpts::default()).await?;
/// let payment = transaction::once(&mut transaction, "order:42:pay", Duration::from_secs(86_400), async |transaction| {
///     transaction.query_drop("insert into payments (order_id) values (42)").await?;
///     Ok::<u64, Box<dyn std::error::Error>>(transaction.last_insert_id().unwrap_or_default())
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
/// This function [locks](lock) the name until the transaction ends. The work must use InnoDB tables, and no statement that commits, such
/// as `create table`.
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
    transaction: &mut Transaction<'_>,
    name: impl AsRef<[u8]>,
    keep: impl Into<Keep>,
    work: impl AsyncFnOnce(&mut Transaction<'_>) -> Result<T, E>,
) -> Result<Once<T>, E> {
    let call = InTransaction::new(name.as_ref(), &keep.into())?;
    warn_of_cluster(transaction).await?;
    let claim = format!("{};{}", lock_sql(name), claim_sql(&call));
    if let Some(record) = call.done(execute(transaction, claim).await?) {
        return Ok(record.replay()?);
    }
    let error = match work(transaction).await {
        Ok(value) => match execute(transaction, store_sql(&call, &value)).await {
            Ok(_) => return Ok(InTransaction::ran(value)),
            Err(error) => error.into(),
        },
        Err(error) => error,
    };
    // This fails only if the transaction has already ended.
    let _ = execute(transaction, undo_sql(&call)).await;
    Err(error)
}

/// Deletes the expired records of [`once`], and returns how many there were. If no client has its leases
/// in this database, call this now and then, outside any transaction. It skips the records of running work.
///
/// # Errors
/// The error of a statement. The user needs `delete` on `tenure_results`.
pub async fn delete_expired(connection: &mut Conn) -> Result<u64, Error> {
    let (mut sweep, mut names) = (Sweep::default(), Vec::<Vec<u8>>::new());
    while let Some(sql) = sweep.next_statement(names) {
        names = connection.query(sql).await?;
    }
    Ok(sweep.deleted)
}

async fn warn_of_cluster(transaction: &mut Transaction<'_>) -> Result<(), Error> {
    if warning::take_turn() {
        warning::report(Cluster::of_rows(
            &mut transaction.query(FIND_CLUSTER).await?,
        ));
    }
    Ok(())
}

/// Executes statements in one round trip, and returns the record that they select.
async fn execute(transaction: &mut Transaction<'_>, sql: String) -> Result<Option<Vec<u8>>, Error> {
    let mut rows = connection::read(transaction, &sql, &mut false).await?;
    Ok(rows.first_mut().and_then(|row| value(row, 0)))
}

/// Returns the statements that lock the row of a name. All rows exist, so they never insert one.
fn lock_sql(name: impl AsRef<[u8]>) -> String {
    let slot = slot(name);
    format!(
        "insert into tenure_transactions (slot) values ({slot}) on duplicate key update slot = slot; {CHECK_TRANSACTION}"
    )
}

/// Returns the statements that wait for the row of a name. They change no setting of the session,
/// because a cancelled call could not restore it. Each server ignores the comment for the other.
fn wait_sql(name: &[u8], wait_ms: u32) -> String {
    let (slot, lock, seconds) = (slot(name), lock_sql(name), f64::from(wait_ms) / 1e3);
    format!(
        "savepoint tenure_wait;
        /*M! set statement max_statement_time = {seconds}, innodb_lock_wait_timeout = 86400 for */
        select /*+ max_execution_time({wait_ms}) */ '' from tenure_transactions
        where slot = {slot} for update; {lock}; {END_WAIT}"
    )
}

fn try_lock_sql(name: impl AsRef<[u8]>) -> String {
    let slot = slot(name);
    format!(
        "select slot from tenure_transactions where slot = {slot} for update skip locked; {CHECK_TRANSACTION}"
    )
}

/// Returns the row of a name.
fn slot(name: impl AsRef<[u8]>) -> u16 {
    let digest = Sha256::digest(name);
    u16::from_le_bytes([digest[0], digest[1]]) % SLOTS
}

/// The same functions for transactions of [sqlx](::sqlx).
///
/// ```no_run
/// use tenure_mysql::transaction;
///
/// # async fn pay(pool: &sqlx::MySqlPool) -> Result<(), sqlx::Error> {
/// let mut transaction = pool.begin().await?;
/// transaction::sqlx::lock(&mut transaction, "order:42").await?;
/// // ... read and write what belongs to the order ...
/// transaction.commit().await
/// # }
/// ```
#[cfg(feature = "sqlx")]
pub mod sqlx {
    use ::sqlx::mysql::MySqlDatabaseError;
    use ::sqlx::{AssertSqlSafe, Error, Executor as _, MySql, MySqlPool, Row as _, Transaction};
    use tenure_client::internal::TransactionRequest;
    use tenure_client::once::{InTransaction, Keep, Once, Value};
    use tenure_client::{Attempt, HoldTimer, TransactionLockOptions};

    use super::{
        Cluster, END_WAIT, FIND_CLUSTER, STORE, Sweep, TIMEOUTS, claim_sql, lock_sql, store_sql,
        try_lock_sql, undo_sql, wait_sql, warning,
    };

    /// Locks a name until the transaction ends: see [`lock`](super::lock).
    ///
    /// # Errors
    /// The error of the statement.
    pub async fn lock(
        transaction: &mut Transaction<'_, MySql>,
        name: impl AsRef<[u8]>,
    ) -> Result<(), Error> {
        warn_of_cluster(transaction).await?;
        let locked = transaction.execute(AssertSqlSafe(lock_sql(name)));
        locked.await.map(drop)
    }

    /// Locks a name like [`lock`], but does not wait. Returns whether the name is locked now.
    ///
    /// # Errors
    /// The error of the statement.
    pub async fn try_lock(
        transaction: &mut Transaction<'_, MySql>,
        name: impl AsRef<[u8]>,
    ) -> Result<bool, Error> {
        warn_of_cluster(transaction).await?;
        let rows = transaction.fetch_all(AssertSqlSafe(try_lock_sql(name)));
        Ok(!rows.await?.is_empty())
    }

    /// Locks a name with a time limit and observers: see [`lock_with`](super::lock_with).
    ///
    /// # Errors
    /// See [`lock`].
    pub async fn lock_with(
        transaction: &mut Transaction<'_, MySql>,
        name: impl AsRef<[u8]>,
        options: &TransactionLockOptions,
    ) -> Result<Attempt<HoldTimer>, Error> {
        let mut call = TransactionRequest::start(STORE, name.as_ref(), options);
        loop {
            let locked = lock_within(transaction, name.as_ref(), call.next_wait_ms()).await;
            if let Some(attempt) = call.handle(locked)? {
                return Ok(attempt);
            }
        }
    }

    async fn lock_within(
        transaction: &mut Transaction<'_, MySql>,
        name: &[u8],
        wait_ms: u32,
    ) -> Result<bool, Error> {
        let is_locked = try_lock(transaction, name).await?;
        if is_locked || wait_ms == 0 {
            return Ok(is_locked);
        }
        match execute(transaction, wait_sql(name, wait_ms)).await {
            Err(Error::Database(error)) if error.try_downcast_ref().is_some_and(is_timeout) => {}
            result => return result.map(|_| true),
        }
        execute(transaction, END_WAIT.to_owned()).await?;
        // The server can grant the lock while it ends the statement.
        try_lock(transaction, name).await
    }

    fn is_timeout(error: &MySqlDatabaseError) -> bool {
        TIMEOUTS.contains(&error.number())
    }

    /// Runs `work` exactly once, together with this transaction: see [`once`](super::once).
    ///
    /// # Errors
    /// See [`once`](super::once).
    pub async fn once<T: Value, E: From<tenure_client::Error> + From<Error>>(
        transaction: &mut Transaction<'_, MySql>,
        name: impl AsRef<[u8]>,
        keep: impl Into<Keep>,
        work: impl AsyncFnOnce(&mut Transaction<'_, MySql>) -> Result<T, E>,
    ) -> Result<Once<T>, E> {
        let call = InTransaction::new(name.as_ref(), &keep.into())?;
        warn_of_cluster(transaction).await?;
        let claim = format!("{};{}", lock_sql(name), claim_sql(&call));
        if let Some(record) = call.done(execute(transaction, claim).await?) {
            return Ok(record.replay()?);
        }
        let error = match work(transaction).await {
            Ok(value) => match execute(transaction, store_sql(&call, &value)).await {
                Ok(_) => return Ok(InTransaction::ran(value)),
                Err(error) => error.into(),
            },
            Err(error) => error,
        };
        // This fails only if the transaction has already ended.
        let _ = execute(transaction, undo_sql(&call)).await;
        Err(error)
    }

    /// Deletes the expired records of [`once`]: see [`delete_expired`](super::delete_expired).
    ///
    /// # Errors
    /// The error of a statement.
    pub async fn delete_expired(pool: &MySqlPool) -> Result<u64, Error> {
        let (mut sweep, mut names) = (Sweep::default(), Vec::<Vec<u8>>::new());
        while let Some(sql) = sweep.next_statement(names) {
            let rows = pool.fetch_all(AssertSqlSafe(sql)).await?;
            names = rows
                .iter()
                .map(|row| row.try_get(0))
                .collect::<Result<_, _>>()?;
        }
        Ok(sweep.deleted)
    }

    async fn warn_of_cluster(transaction: &mut Transaction<'_, MySql>) -> Result<(), Error> {
        if warning::take_turn() {
            let rows = transaction.fetch_all(FIND_CLUSTER).await?;
            let variables = rows.iter().filter_map(|row| {
                row.try_get_unchecked(0)
                    .ok()
                    .zip(row.try_get_unchecked(1).ok())
            });
            warning::report(Cluster::of(&Vec::from_iter(variables)));
        }
        Ok(())
    }

    async fn execute(
        transaction: &mut Transaction<'_, MySql>,
        sql: String,
    ) -> Result<Option<Vec<u8>>, Error> {
        let rows = transaction.fetch_all(AssertSqlSafe(sql)).await?;
        rows.first().map(|row| row.try_get(0)).transpose()
    }
}
