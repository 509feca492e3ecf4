//! The same functions for transactions of sqlx 0.9. For other versions, see [`any`].
//!
//! ```no_run
//! use tenure::mysql::transaction;
//!
//! # async fn pay(pool: &sqlx::MySqlPool) -> Result<(), sqlx::Error> {
//! let mut transaction = transaction::sqlx::begin_read_committed(pool).await?;
//! transaction::sqlx::lock(&mut transaction, "order:42").await?;
//! // ... read and write what belongs to the order ...
//! transaction.commit().await
//! # }
//! ```

use std::mem::DropGuard;
use std::ops::{Deref, DerefMut};

use ::sqlx::mysql::{MySqlConnection, MySqlDatabaseError, MySqlRow};
use ::sqlx::{
    AssertSqlSafe, Connection as _, Error, Executor, MySql, MySqlPool, Row as _, Transaction,
};
use tenure_client::internal::RequestKey;
use tenure_client::once::{Once, Value};
use tenure_client::{
    HoldTimer, TransactionLockError, TransactionLockOptions, TransactionOnceOptions,
};

use super::any::{self, SET_READ_COMMITTED, Statements};
use super::kinds;
use crate::cluster::{Cluster, FIND_CLUSTER};
use crate::results::Sweep;
use crate::{echo, warning};

kinds::define!('t, Transaction<'t, MySql>);

/// The error for a setting that cannot change inside a transaction.
pub(crate) const TRANSACTION_IS_OPEN: u16 = 1568;

/// A transaction that runs in `read committed`. Like that of sqlx, it dereferences to its
/// connection, so queries take `&mut *transaction`.
#[derive(Debug)]
pub struct ReadCommitted<'c>(any::ReadCommitted<Transaction<'c, MySql>>);

impl<'c> ReadCommitted<'c> {
    /// Returns the transaction of sqlx, for functions that take one.
    pub fn get_mut(&mut self) -> &mut Transaction<'c, MySql> {
        &mut self.0
    }

    /// Commits, which releases the locks.
    ///
    /// sqlx does not show whether a statement such as `truncate` has
    /// [released them early](super#statements-that-commit).
    ///
    /// # Errors
    /// The error of the statement.
    pub async fn commit(self) -> Result<(), Error> {
        self.0.into_inner().commit().await
    }

    /// Rolls back, which releases the locks.
    ///
    /// # Errors
    /// The error of the statement.
    pub async fn rollback(self) -> Result<(), Error> {
        self.0.into_inner().rollback().await
    }
}

impl Deref for ReadCommitted<'_> {
    type Target = MySqlConnection;

    fn deref(&self) -> &MySqlConnection {
        &self.0
    }
}

impl DerefMut for ReadCommitted<'_> {
    fn deref_mut(&mut self) -> &mut MySqlConnection {
        &mut self.0
    }
}

impl<'c> Statements for ReadCommitted<'c> {
    kinds::forward_statements!(0: Transaction<'c, MySql>);
}

/// Begins a transaction in which names can be locked: see
/// [`begin_read_committed`](super::begin_read_committed). Like the `begin` of sqlx, it first commits
/// a transaction that sqlx has not begun.
///
/// # Errors
/// The error of the pool or of a statement.
///
/// # Cancellation
/// If the future is dropped, a task finishes the begin, and rolls back.
pub async fn begin_read_committed(pool: &MySqlPool) -> Result<ReadCommitted<'static>, Error> {
    let begun = begin(pool, true).await?;
    Ok(ReadCommitted(any::ReadCommitted::new(begun)))
}

/// Begins a transaction, in a future that may be dropped.
async fn begin(
    pool: &MySqlPool,
    is_read_committed: bool,
) -> Result<Transaction<'static, MySql>, Error> {
    let mut connection = pool.acquire().await?;
    let begin = Box::pin(async move {
        if is_read_committed {
            set_read_committed(&mut connection).await?;
        }
        Transaction::begin(connection, None).await
    });
    // sqlx rolls back only after it has read the reply to `begin`. Before that, the pool would get
    // an open transaction, and the next user's writes would not be committed. The pool spawns
    // its own tasks with this hidden function, which finds the user's runtime.
    let mut begin = DropGuard::new(begin, |begin| drop(::sqlx::__rt::spawn(begin)));
    let begun = begin.as_mut().await;
    drop(DropGuard::dismiss(begin));
    begun
}

/// Like [`begin_read_committed`], on a connection of your own.
///
/// # Errors
/// The error of a statement, also if a transaction of sqlx is open already.
///
/// # Cancellation
/// **If the future is dropped, close the connection,** as after a dropped `begin` of sqlx. It can be
/// inside a transaction, so that its writes are committed only by the next begin. With a pool, use
/// [`begin_read_committed`], which has no such gap.
pub async fn begin_read_committed_on(
    connection: &mut MySqlConnection,
) -> Result<ReadCommitted<'_>, Error> {
    set_read_committed(connection).await?;
    let transaction = connection.begin().await?;
    Ok(ReadCommitted(any::ReadCommitted::new(transaction)))
}

/// Sets the level of the next transaction. Like `begin`, it first commits a transaction of which
/// sqlx knows nothing. A dropped begin leaves one, in which others may have written since.
async fn set_read_committed(connection: &mut MySqlConnection) -> Result<(), Error> {
    let mut result = Executor::execute(&mut *connection, SET_READ_COMMITTED).await;
    let code = result.as_ref().err().and_then(error_code);
    if code == Some(TRANSACTION_IS_OPEN) && !connection.is_in_transaction() {
        Executor::execute(&mut *connection, "commit").await?;
        result = Executor::execute(connection, SET_READ_COMMITTED).await;
    }
    result.map(drop)
}

/// Locks a name until the transaction ends: see [`lock`](super::lock).
///
/// # Errors
/// The error of the statement.
pub async fn lock(
    transaction: &mut ReadCommitted<'_>,
    name: impl AsRef<[u8]>,
) -> Result<(), Error> {
    warn_of_cluster(&mut transaction.0).await?;
    any::lock(&mut transaction.0, name).await
}

/// Locks a name like [`lock`], but does not wait.
///
/// # Errors
/// [`TransactionLockError::Taken`] if the lock is taken. Otherwise, the error of the statement.
pub async fn try_lock(
    transaction: &mut ReadCommitted<'_>,
    name: impl AsRef<[u8]>,
) -> Result<(), TransactionLockError<Error>> {
    warn_of_cluster(&mut transaction.0).await?;
    any::try_lock(&mut transaction.0, name).await
}

/// Locks a name with a time limit and observers: see [`lock_with`](super::lock_with).
///
/// # Errors
/// See [`lock`].
pub async fn lock_with(
    transaction: &mut ReadCommitted<'_>,
    name: impl AsRef<[u8]>,
    options: &TransactionLockOptions,
) -> Result<HoldTimer, TransactionLockError<Error>> {
    warn_of_cluster(&mut transaction.0).await?;
    any::lock_in_steps(&mut transaction.0, name.as_ref(), options, any::MAX_WAIT_MS).await
}

/// Runs `work` exactly once, together with this transaction: see [`once`](super::once).
///
/// # Errors
/// See [`once`](super::once).
pub fn once<
    'a,
    't: 'a,
    T: Value,
    E: From<tenure_client::Error> + From<Error>,
    K: given::Kind + 'a,
>(
    transaction: &'a mut impl given::AnyTransaction<'t, Kind = K>,
    name: impl AsRef<[u8]>,
    keep: impl Into<TransactionOnceOptions>,
    work: impl AsyncFnOnce(&mut K::Transaction<'_>) -> Result<T, E>,
) -> impl Future<Output = Result<Once<T>, E>> {
    given::once::<T, E, K>(transaction.as_given(), name, keep, work)
}

/// Runs `work` in a new transaction and commits it, exactly once for each key: see
/// [`commit_once`](super::commit_once).
///
/// # Errors
/// See [`commit_once`](super::commit_once).
pub async fn commit_once<T: Value, E: From<tenure_client::Error> + From<Error>>(
    pool: &MySqlPool,
    key: &impl RequestKey,
    work: impl AsyncFnOnce(&mut Transaction<'_, MySql>) -> Result<T, E>,
) -> Result<T, E> {
    let (name, keep) = key.record();
    let mut transaction = begin(pool, false).await?;
    let work =
        async |open: &mut Transaction<'_, MySql>| work(open).await.map(|value| key.bind(value));
    let result = once(&mut transaction, name, keep, work).await?;
    transaction.commit().await?;
    Ok(key.check(result)?)
}

/// Deletes the expired records of [`once`]: see [`delete_expired`](super::delete_expired).
///
/// # Errors
/// The error of a statement.
pub async fn delete_expired(pool: &MySqlPool) -> Result<u64, Error> {
    let mut sweep = Sweep::default();
    let mut names = Vec::<Vec<u8>>::new();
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
    if warning::claim_due_check() {
        let rows = transaction.fetch_all(FIND_CLUSTER).await?;
        // A row that cannot be decoded costs only the warning. The statement has succeeded.
        let variables = rows.iter().filter_map(|row| {
            row.try_get_unchecked(0)
                .ok()
                .zip(row.try_get_unchecked(1).ok())
        });
        warning::report(Cluster::of(&Vec::from_iter(variables)));
    }
    Ok(())
}

/// Returns the first row of a message. Ends the session if the reply is an old one.
async fn read_checked(
    connection: &mut MySqlConnection,
    sql: &str,
) -> Result<Option<MySqlRow>, Error> {
    let number = echo::next();
    let sql = AssertSqlSafe(echo::before(number, sql));
    let mut rows = connection.fetch_all(sql).await?.into_iter();
    if rows.next().and_then(|row| row.try_get_unchecked(0).ok()) == Some(number) {
        return Ok(rows.next());
    }
    for sql in echo::END_SESSION {
        let _ = connection.execute(sql).await;
    }
    Err(echo::missing().into())
}

impl Statements for Transaction<'_, MySql> {
    type Error = Error;
    const QUERY_TAKES_SEVERAL: bool = true;

    async fn execute(&mut self, sql: &str) -> Result<(), Error> {
        self.fetch_all(AssertSqlSafe(sql)).await.map(drop)
    }

    async fn query(&mut self, sql: &str) -> Result<Option<Vec<u8>>, Error> {
        let rows = self.fetch_all(AssertSqlSafe(sql)).await?;
        rows.first().map(|row| row.try_get(0)).transpose()
    }

    async fn execute_checked(&mut self, sql: &str) -> Result<(), Error> {
        read_checked(self, sql).await.map(drop)
    }

    async fn query_checked(&mut self, sql: &str) -> Result<Option<Vec<u8>>, Error> {
        let row = read_checked(self, sql).await?;
        row.map(|row| row.try_get(0)).transpose()
    }

    fn error_code(error: &Error) -> Option<u16> {
        error_code(error)
    }
}

/// Returns the server's number for an error.
pub(crate) fn error_code(error: &Error) -> Option<u16> {
    let error = error.as_database_error()?.try_downcast_ref();
    error.map(MySqlDatabaseError::number)
}
