//! The same functions for connections of [sqlx](::sqlx).

use ::sqlx::pool::PoolConnection;
use ::sqlx::{
    AssertSqlSafe, Connection as _, Error, Executor as _, MySql, MySqlConnection, Row as _,
};
use futures_util::TryStreamExt as _;
use tenure_client::internal::TransactionRequest;
use tenure_client::{HoldTimer, TransactionLockError, TransactionLockOptions};

use super::{IN_TRANSACTION, STORE, echo, is_success, lock_sql, unlock_sql};
use crate::transaction::any::NO_SAVEPOINT;
use crate::transaction::sqlx::{ReadCommitted, error_code};

/// The message of a lock ends with a statement that fails on this name. Only a dropped call leaves
/// that error unread. A pool then closes the connection, which releases the lock. sqlx offers no
/// other way to tell the pool.
const IF_DROPPED: &str = "`named_lock was dropped, so close this connection`";
const UNKNOWN_COLUMN: u16 = 1054;

mod sealed {
    use super::*;

    #[diagnostic::on_unimplemented(
        message = "`named_lock` needs a connection outside a transaction, or a `ReadCommitted`",
        note = "lock before the transaction begins, or begin it with `begin_read_committed`",
        note = "pass a wrapper of a connection as `&mut *connection`"
    )]
    pub trait Lockable {
        const IS_READ_COMMITTED: bool = false;

        fn connection(&mut self) -> &mut MySqlConnection;
    }
}

/// A transaction of sqlx dereferences to this type, so only a check at run time can find it.
impl sealed::Lockable for MySqlConnection {
    fn connection(&mut self) -> &mut MySqlConnection {
        self
    }
}

impl sealed::Lockable for PoolConnection<MySql> {
    fn connection(&mut self) -> &mut MySqlConnection {
        self
    }
}

impl sealed::Lockable for ReadCommitted<'_> {
    const IS_READ_COMMITTED: bool = true;

    fn connection(&mut self) -> &mut MySqlConnection {
        self
    }
}

/// Locks a name with a time limit and observers: see [`lock_with`](super::lock_with). It takes a
/// `MySqlConnection`, a `PoolConnection` or a [`ReadCommitted`].
///
/// # Errors
/// See [`lock_with`](super::lock_with).
pub async fn lock_with<C: sealed::Lockable>(
    connection: &mut C,
    name: impl AsRef<[u8]>,
    options: &TransactionLockOptions,
) -> Result<HoldTimer, TransactionLockError<Error>> {
    let connection = connection.connection();
    let mut call = TransactionRequest::start(STORE, name.as_ref(), options);
    loop {
        let locked = lock_within(
            connection,
            C::IS_READ_COMMITTED,
            name.as_ref(),
            call.next_wait_ms(),
        )
        .await;
        if let Some(timer) = call.handle(locked)? {
            return Ok(timer);
        }
    }
}

async fn lock_within(
    connection: &mut MySqlConnection,
    is_read_committed: bool,
    name: &[u8],
    wait_ms: u32,
) -> Result<bool, Error> {
    let sql = lock_sql(name, wait_ms);
    if is_read_committed {
        return Ok(ask(connection, sql, &format!("select {IF_DROPPED}"))
            .await?
            .0);
    }
    if !connection.is_in_transaction() {
        // sqlx does not know of a plain `begin`. The release fails unless a transaction is open.
        let end =
            format!("savepoint {IF_DROPPED}; release savepoint {IF_DROPPED}; select {IF_DROPPED}");
        match ask(connection, sql, &end).await? {
            (is_locked, Some(NO_SAVEPOINT)) => return Ok(is_locked),
            (true, _) => drop(unlock(connection, name).await?),
            (false, _) => {}
        }
    }
    Err(Error::InvalidArgument(IN_TRANSACTION.into()))
}

/// Releases a name once. Returns `false` if this connection does not hold it.
///
/// # Errors
/// The error of the statement. Close the connection then, because it may still hold the lock.
pub async fn unlock(
    connection: &mut MySqlConnection,
    name: impl AsRef<[u8]>,
) -> Result<bool, Error> {
    ask(connection, unlock_sql(name.as_ref()), "")
        .await
        .map(|(was_held, _)| was_held)
}

/// Returns the answer to `sql`, and the code of the error that `end` is meant to cause.
async fn ask(
    connection: &mut MySqlConnection,
    sql: String,
    end: &str,
) -> Result<(bool, Option<u16>), Error> {
    let number = echo::next();
    let mut rows = connection.fetch(AssertSqlSafe(format!("{sql}, {number};{end}")));
    let row = rows.try_next().await?.ok_or_else(echo::missing)?;
    let ended = rows.try_next().await;
    let code = ended.as_ref().err().and_then(error_code);
    if !matches!(code, Some(NO_SAVEPOINT | UNKNOWN_COLUMN)) {
        ended?;
    }
    if row.try_get_unchecked(1).ok() != Some(number) {
        return Err(echo::missing().into());
    }
    Ok((is_success(row.try_get_unchecked(0)?)?, code))
}
