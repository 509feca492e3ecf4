//! Commands that use no queue: acquires, renews, releases and reads a lock with one holder.

use std::collections::HashSet;
use std::time::Duration;

use tenure_client::engine::{Action, AfterRelease, Command, Reply};
use tenure_core::names::Token;
use tokio_postgres::SimpleQueryRow;

use crate::decode::integer;
use crate::key_row::{PostgresKeyRow, state};
use crate::message::{Message, bytes, flags, list, number, numbers};
use crate::table::{day, durable, is_shared, micros, now, signed, statement, write_time};

/// Replaces the tokens of different keys. Selects the state before the change, whether the token
/// was replaced, and the new fencing token. Changes only [locked rows](crate::row_locks).
pub(crate) const REPLACE: &str = statement!("replace_tokens.sql", STATE = state!("request"));

/// Writes a token if the lock is free, and leaves the fencing token as it is. Selects the same
/// columns as `REPLACE`.
pub(crate) const ACQUIRE_ONE: &str = statement!("acquire_plain.sql", STATE = state!("lock"));

/// Like `ACQUIRE_ONE`, with a new fencing token.
pub(crate) const ACQUIRE_FENCED: &str = statement!("acquire_fenced.sql", STATE = state!("lock"));

/// Replaces a token by another one. Selects the same row as `RELEASE_ONE`, or none.
pub(crate) const SWAP_ONE: &str = statement!("swap_token.sql");

/// Removes a token, and notifies waiting clients. Selects the removed token with the rest of the
/// new state, or no row if the key does not have this token.
#[rustfmt::skip]
pub(crate) const RELEASE_ONE: &str = concat!(
    "update tenure_locks set token = null, until_us = 0
    from (select ", now!(), " as now_us) clock
    where key = KEY and token = OLD
    returning encode(OLD, 'hex') as token, until_us, fence,
      encode(case when note_until_us > now_us then note end, 'hex') as note, now_us,
      true as is_replaced, pg_notify('tenure_released', encode(key, 'hex'))"
);

/// Reads the state of a key. If `OWN` is one of several holders, its lease is shown without an end,
/// because it does not say when other requests can join.
pub(crate) const READ: &str = concat!(
    "with clock as materialized (select ", now!(), " as now_us),
    found as (select coalesce(holder.token, lock.token) token, case when holder.token is null then lock.until_us else 9223372036854775807 end until_us,
        lock.fence, lock.note, lock.note_until_us
      from tenure_locks lock left join tenure_holders holder on holder.key = KEY and holder.token = OWN and ", is_shared!("lock"), " where lock.key = KEY)
    select ", state!("found"), " from clock left join found on true"
);

/// Returns whether a command has a statement that needs no row lock in advance.
pub(crate) fn has_short_statement(command: &Command<'_>) -> bool {
    match command.action {
        Action::Acquire { queue, .. } => queue.is_none(),
        Action::Swap { .. } => !command.sharing.is_shared() && command.fence.is_none(),
        Action::Read { .. } => true,
        Action::Release {
            attempts,
            after_release,
            ..
        } => attempts.len() <= 1 && !matches!(after_release, AfterRelease::HandOver { .. }),
    }
}

/// Returns the time of the server from a row of any statement of this module.
pub(crate) fn time(row: &SimpleQueryRow) -> i64 {
    integer(row.get("now_us"))
}

/// One row of `REPLACE`.
pub(crate) struct Replacement<'a> {
    key: &'a [u8],
    /// The place of the key in `tenure.locked`.
    place: usize,
    old: Option<Token>,
    new: Option<Token>,
    ttl: Duration,
    floor: Option<u64>,
    is_release: bool,
}

/// Returns the replacements that execute a command. A release has one for each token that the key
/// may have.
pub(crate) fn replacements<'a>(command: &Command<'a>, place: usize) -> Vec<Replacement<'a>> {
    let key = command.key;
    let tokens = &command.tokens;
    let grant = |old: Option<u32>, new: u32| Replacement {
        key,
        place,
        old: old.map(|old| tokens.token(old)),
        new: Some(tokens.token(new)),
        ttl: command.ttl,
        floor: command.fence,
        is_release: false,
    };
    match command.action {
        Action::Acquire { attempt, .. } => vec![grant(None, attempt)],
        Action::Swap {
            old_attempt,
            new_attempt,
        } => vec![grant(Some(old_attempt), new_attempt)],
        Action::Read { .. } => Vec::new(),

        Action::Release {
            attempts,
            holder_token_count,
            after_release,
        } => {
            let rest = match after_release {
                AfterRelease::KeepLocked(rest) => rest,
                _ => Duration::ZERO,
            };
            let release = |(at, attempt): (usize, &u32)| Replacement {
                key,
                place,
                old: Some(tokens.token(*attempt)),
                // The placeholder keeps the lock taken until the minimum hold time ends.
                new: (at < holder_token_count && !rest.is_zero()).then(|| tokens.placeholder()),
                ttl: rest,
                floor: None,
                is_release: true,
            };

            // If an attempt is listed twice, its first position says whether it may hold the lock.
            let mut seen = HashSet::new();
            let attempts = attempts.iter().enumerate();
            attempts
                .filter(|(_, attempt)| seen.insert(**attempt))
                .map(release)
                .collect()
        }
    }
}

/// Adds the statement for these replacements, and returns the position of its rows.
pub(crate) fn add_replacements(message: &mut Message<'_>, all: &[Replacement<'_>]) -> usize {
    let values = [
        list("KEYS", all.iter().map(|one| Some(one.key))),
        numbers("PLACES", all.iter().map(|one| Some(one.place as i64))),
        list(
            "OLD",
            all.iter().map(|one| one.old.as_ref().map(Token::as_bytes)),
        ),
        list(
            "NEW",
            all.iter().map(|one| one.new.as_ref().map(Token::as_bytes)),
        ),
        numbers("TTLS", all.iter().map(|one| Some(micros(one.ttl)))),
        numbers("FLOORS", all.iter().map(|one| one.floor.map(signed))),
        flags("RELEASES", all.iter().map(|one| one.is_release)),
    ];
    message.add(REPLACE, &values)
}

/// Like [`add_replacements`], for the only command of a message that has locked no rows.
///
/// The server takes longer to set up `REPLACE` than to execute it, so these statements are short.
pub(crate) fn add_single_command(message: &mut Message<'_>, all: &[Replacement<'_>]) -> usize {
    let [one] = all else {
        unreachable!("a command with a short statement replaces one token");
    };
    let statement = match (&one.old, &one.new) {
        (None, _) if one.floor.is_some() => ACQUIRE_FENCED,
        (None, _) => ACQUIRE_ONE,
        (Some(_), Some(_)) => SWAP_ONE,
        (Some(_), None) => RELEASE_ONE,
    };
    let values = [
        bytes("KEY", Some(one.key)),
        bytes("OLD", one.old.as_ref().map(Token::as_bytes)),
        bytes("NEW", one.new.as_ref().map(Token::as_bytes)),
        number("TTL", Some(micros(one.ttl))),
        number("FLOOR", one.floor.map(signed)),
        number("RELEASE", Some(u8::from(one.is_release))),
    ];
    message.add(statement, &values)
}

/// Adds the statement that reads the key of a command, and returns the position of its row.
pub(crate) fn add_read(message: &mut Message<'_>, command: &Command<'_>, attempt: u32) -> usize {
    let own = command.tokens.token(attempt);
    message.add(
        READ,
        &[
            bytes("KEY", Some(command.key)),
            bytes("OWN", Some(own.as_bytes())),
        ],
    )
}

/// Returns the reply to a command, from the rows of its statement. `None` if the command must be
/// repeated with its row locked.
pub(crate) fn reply(
    command: &Command<'_>,
    rows: &[SimpleQueryRow],
    is_locked: bool,
) -> Option<Reply> {
    let row = rows.first()?;
    let state = PostgresKeyRow::of(row);
    let is_replaced = rows.iter().any(|row| {
        row.try_get("is_replaced")
            .is_ok_and(|flag| flag == Some("t"))
    });
    let has_token_of = |attempt| state.has_token(&command.tokens.token(attempt));

    Some(match command.action {
        // A read, and an attempt that finds the lock held, do not need the row to be locked.
        Action::Read { attempt } if has_token_of(attempt) => Reply::Refused(state.for_holder()),
        Action::Read { .. } => Reply::Refused(state.for_former_holder(command)),
        Action::Acquire { .. } if state.is_held() => Reply::Refused(state.for_other()),

        _ if !is_locked && !is_replaced => return None,

        // The token was replaced, or the row was locked and so shows why it was not.
        Action::Acquire { .. } | Action::Swap { .. } if is_replaced => Reply::Granted {
            fence: command
                .fence
                .and(row.get("new_fence"))
                .and_then(|fence| fence.parse().ok()),
        },
        Action::Swap { old_attempt, .. } if !has_token_of(old_attempt) => {
            Reply::Refused(state.for_former_holder(command))
        }
        Action::Acquire { .. } | Action::Swap { .. } => state.fence_error(command.fence)?,
        Action::Release {
            attempts,
            holder_token_count,
            after_release,
        } => {
            // An earlier message may have written the placeholder, and its reply was lost.
            let is_kept = matches!(after_release, AfterRelease::KeepLocked(_))
                && state.is_held()
                && state.has_token(&command.tokens.placeholder());
            let mut holds = attempts.iter().take(holder_token_count);
            Reply::Released {
                was_held: is_kept || holds.any(|attempt| has_token_of(*attempt)),
                force_release_marker: state.note,
            }
        }
    })
}
