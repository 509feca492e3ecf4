//! The same functions for connections of sqlx.
//!
//! The pool of sqlx does not release these locks. If [`lock_with`] is dropped, it closes a
//! `PoolConnection`, but cannot reach one behind `&mut *connection` or a transaction. And a task can
//! be cancelled while it holds the lock. So let the pool close the connection in any case:
//!
//! ```no_run
//! use tenure::TransactionLockOptions;
//! use tenure::mysql::{named_lock, transaction};
//!
//! # async fn book(pool: &sqlx::MySqlPool) -> Result<(), Box<dyn std::error::Error>> {
//! let mut connection = pool.acquire().await?;
//! connection.close_on_drop();
//! let mut transaction = transaction::sqlx::begin_read_committed_on(&mut connection).await?;
//! let options = TransactionLockOptions::new();
//! let _timer = named_lock::sqlx::lock_with(&mut transaction, "seats", &options).await?;
//! // ... read and write ...
//! transaction.commit().await?;
//! named_lock::sqlx::unlock(&mut connection, "seats").await?;
//! # Ok(()) }
//! ```

use std::mem::DropGuard;

use ::sqlx::pool::PoolConnection;
use ::sqlx::{AssertSqlSafe, Error, Executor as _, MySql, MySqlConnection, Row as _};
use tenure_client::internal::TransactionRequest;
use tenure_client::{HoldTimer, TransactionLockError, TransactionLockOptions};

use super::{IN_TRANSACTION, STORE, echo, is_success, lock_sql, unlock_sql};
use crate::transaction::sqlx::{ReadCommitted, TRANSACTION_IS_OPEN, error_code};

/// Fails inside a transaction, and changes nothing outside one. sqlx itself does not know of a plain
/// `begin`. Each kind of server reads its own comment. MariaDB's subquery then has two rows.
const REFUSE_TRANSACTION: &str = "/*!80000 set @@transaction_read_only = @@transaction_read_only */ \
    /*M! set @tenure_none = (select null union all select null from dual where @@in_transaction) */;";
const SEVERAL_ROWS: u16 = 1242;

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

        /// Keeps a connection that may hold a lock out of its pool.
        fn discard(&mut self) {}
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

    fn discard(&mut self) {
        self.close_on_drop();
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
    let mut connection = DropGuard::new(connection, C::discard);
    let check = if C::IS_READ_COMMITTED {
        ""
    } else {
        REFUSE_TRANSACTION
    };
    let mut call = TransactionRequest::start(STORE, name.as_ref(), options);
    let outcome = loop {
        let sql = check.to_owned() + &lock_sql(name.as_ref(), call.next_wait_ms());
        let locked = ask(connection.connection(), sql).await.map_err(explain);
        if let Some(outcome) = call.handle(locked).transpose() {
            break outcome;
        }
    };
    DropGuard::dismiss(connection);
    outcome
}

fn explain(error: Error) -> Error {
    match error_code(&error) {
        Some(TRANSACTION_IS_OPEN | SEVERAL_ROWS) => Error::InvalidArgument(IN_TRANSACTION.into()),
        _ => error,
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
    ask(connection, unlock_sql(name.as_ref())).await
}

async fn ask(connection: &mut MySqlConnection, sql: String) -> Result<bool, Error> {
    let number = echo::next();
    let sql = format!("{sql}, {number}");
    let row = connection.fetch_optional(AssertSqlSafe(sql)).await?;
    let row = row.ok_or_else(echo::missing)?;
    if row.try_get_unchecked(1).ok() != Some(number) {
        return Err(echo::missing().into());
    }
    Ok(is_success(row.try_get_unchecked(0)?)?)
}
