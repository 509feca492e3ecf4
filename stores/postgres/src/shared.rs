//! Shared locks, which several requests hold at the same time: readers and permits.
//!
//! Each holder has a row in `tenure_holders`. Meanwhile the row in `tenure_locks` contains the
//! token `*`, followed by the common fencing token of the holders, and the latest end of their
//! leases. So a request for an exclusive lock finds it taken. If that row has another token, or
//! none, the rows in `tenure_holders` are old and have no meaning.
//!
//! Each statement that adds or removes a holder first locks the row in `tenure_locks`, and removes
//! holders whose leases have ended.

use std::time::Duration;

use tenure_client::engine::{Bytes, Command, Reply};
use tokio_postgres::SimpleQueryRow;

use crate::connection::PostgresConnection;
use crate::decode::hex;
use crate::error::PostgresError;
use crate::key_row::{PostgresKeyRow, state};
use crate::message::{Message, Parameter, bytes, execute, number};
use crate::row_locks::LOCK_ONE;
use crate::table::{day, durable, is_shared, micros, now, statement, write_time};

/// Removes waiters and holders whose leases have ended, and rows that earlier attempts of this
/// request have written.
///
/// `between 0 and` makes the server expect only a few such rows, so that it uses the index.
pub(crate) const REMOVE_OVER: &str = concat!(
    "with dead_waiters as (delete from tenure_queue where key = KEY and alive_us <= (select ",
    now!(),
    ")),
    earlier_attempts as (delete from tenure_holders where key = KEY and token = any (EARLIER))
    delete from tenure_holders where key = KEY and until_us between 0 and (
      select case when ",
    is_shared!("stored"),
    " then ",
    now!(),
    " else 9223372036854775807 end from tenure_locks stored where stored.key = KEY)"
);

/// Acquires a share of the lock. The values and columns are the same as in the statement for a fair
/// lock.
pub(crate) const ACQUIRE: &str = statement!("acquire_shared.sql", HOLDERS_ARE_VALID = "true");

/// Removes the shares of the request that releases the lock, and waiters whose leases have ended.
/// If others hold the lock, also removes holders whose leases have ended. Returns which of the
/// tokens held a share.
pub(crate) const REMOVE_LEAVING: &str = statement!("remove_leaving.sql");

/// Releases a shared or a fair lock, after `REMOVE_LEAVING`. Returns which of the tokens held it
/// exclusively, and the marker of a forced release.
pub(crate) const RELEASE: &str = statement!(
    "release_shared.sql",
    HOLDERS_ARE_VALID = "(select is_shared from lock)"
);

/// Renews a share. Selects the state of the lock, and whether the share was renewed.
pub(crate) const RENEW: &str = statement!("renew_shared.sql", STATE = state!("lock"));

/// Releases the lock by force, for all holders or only for one.
pub(crate) const FORCE_RELEASE: &str = statement!("force_release.sql");

/// Adds the statement that renews a share, and replaces its token. Returns the position of the
/// result.
pub(crate) fn add_renewal(
    message: &mut Message<'_>,
    key: Parameter,
    command: &Command<'_>,
    attempts: [u32; 2],
) -> usize {
    let [old, new] = attempts.map(|attempt| command.tokens.token(attempt));
    let values = [
        key,
        bytes("OLD", Some(old.as_bytes())),
        bytes("NEW", Some(new.as_bytes())),
        number("TTL", Some(micros(command.ttl))),
    ];
    message.add(RENEW, &values)
}

pub(crate) fn renewal_reply(command: &Command<'_>, row: &SimpleQueryRow) -> Reply {
    match row.get("is_renewed") {
        Some(_) => Reply::Granted { fence: None },
        None => Reply::Refused(PostgresKeyRow::of(row).for_former_holder(command)),
    }
}

/// Releases a key by force, for all holders or only for the one with the token `expected_token`.
/// Returns one of the removed tokens.
pub(crate) fn force_release(
    connection: &PostgresConnection,
    timeout: Duration,
    key: &[u8],
    by: &str,
    expected_token: Option<&[u8]>,
) -> Result<Option<Bytes>, PostgresError> {
    let note = format!("{by}.");
    let values = [
        bytes("KEY", Some(key)),
        bytes("NOTE", Some(note.as_bytes())),
        bytes("ONLY", expected_token),
    ];
    let rows = execute(connection, timeout, |message| {
        message.add(LOCK_ONE, &values);
        message.add(FORCE_RELEASE, &values)
    })?;
    Ok(rows.first().and_then(|row| hex(row.get(0))))
}
