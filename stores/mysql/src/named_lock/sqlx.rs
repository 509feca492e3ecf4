//! The same functions for connections of [sqlx](::sqlx).

use ::sqlx::pool::PoolConnection;
use ::sqlx::{
    AssertSqlSafe, Connection as _, Error, Executor as _, MySql, MySqlConnection, Row as _,
};
use futures_util::TryStreamExt as _;
use tenure_client::internal::TransactionRequest;
use tenure_client::{HoldTimer, TransactionLockError, TransactionLockOptions};

use super::{IN_TRANSACTION, STORE, echo, is_success, lock_sql, unlock_sql};
use crate::transaction::sqlx::{ReadCommitted, error_code};

/// Follows `get_lock`, and always fails. Only a dropped call leaves that error unread. A pool then
/// closes the connection, which releases the lock. sqlx offers no other way to tell the pool.
const IF_DROPPED: &str = "select `named_lock was dropped, so close this connection`";
const UNKNOWN_COLUMN: u16 = 1054;

mod sealed {
    use super::*;

    #[diagnostic::on_unimplemented(
        message = "`named_lock` needs a connection outside a transaction, or a `ReadCommitted`",
        note = "lock before the transaction begins, or begin it with `begin_read_committed`"
    )]
    pub trait Lockable {
        /// Returns the connection, unless its transaction may hide the previous holder's changes.
        fn checked(&mut self) -> Result<&mut MySqlConnection, Error>;
    }
}

/// A transaction of sqlx dereferences to this type, so only a check at run time can find it.
impl sealed::Lockable for MySqlConnection {
    fn checked(&mut self) -> Result<&mut MySqlConnection, Error> {
        if self.is_in_transaction() {
            return Err(Error::InvalidArgument(IN_TRANSACTION.into()));
        }
        Ok(self)
    }
}

impl sealed::Lockable for PoolConnection<MySql> {
    fn checked(&mut self) -> Result<&mut MySqlConnection, Error> {
        (**self).checked()
    }
}

impl sealed::Lockable for ReadCommitted<'_> {
    fn checked(&mut self) -> Result<&mut MySqlConnection, Error> {
        Ok(self)
    }
}

/// Locks a name with a time limit and observers: see [`lock_with`](super::lock_with). It takes a
/// `MySqlConnection`, a `PoolConnection` or a [`ReadCommitted`].
///
/// # Errors
/// See [`lock_with`](super::lock_with).
pub async fn lock_with(
    connection: &mut impl sealed::Lockable,
    name: impl AsRef<[u8]>,
    options: &TransactionLockOptions,
) -> Result<HoldTimer, TransactionLockError<Error>> {
    let connection = connection.checked()?;
    let mut call = TransactionRequest::start(STORE, name.as_ref(), options);
    loop {
        let sql = lock_sql(name.as_ref(), call.next_wait_ms());
        if let Some(timer) = call.handle(ask(connection, sql, IF_DROPPED).await)? {
            return Ok(timer);
        }
    }
}

/// Releases a name once. Returns `false` if this connection does not hold it.
///
/// # Errors
/// The error of the statement. Close the connection then, because it may still hold the lock.
pub async fn unlock(
    connection: &mut MySqlConnection,
    name: impl AsRef<[u8]>,
) -> Result<bool, Error> {
    ask(connection, unlock_sql(name.as_ref()), "").await
}

async fn ask(connection: &mut MySqlConnection, sql: String, after: &str) -> Result<bool, Error> {
    let number = echo::next();
    let mut rows = connection.fetch(AssertSqlSafe(format!("{sql}, {number};{after}")));
    let row = rows.try_next().await?.ok_or_else(echo::missing)?;
    if let Err(error) = rows.try_next().await
        && error_code(&error) != Some(UNKNOWN_COLUMN)
    {
        return Err(error);
    }
    if row.try_get_unchecked(1).ok() != Some(number) {
        return Err(echo::missing().into());
    }
    Ok(is_success(row.try_get_unchecked(0)?)?)
}
