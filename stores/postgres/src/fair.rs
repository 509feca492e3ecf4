//! Locks that are granted in the order of the requests: fair locks and shared locks.
//!
//! The statements run after the row of the lock [was locked](crate::row_locks). If `KEY` is null,
//! they change nothing.

use tenure_client::engine::{Action, Command, QueueOptions, Reply, TokenFactory, Waiter};
use tokio_postgres::SimpleQueryRow;

use crate::decode::hex;
use crate::key_row::PostgresKeyRow;
use crate::message::{Message, Parameter, Rows, bytes, list, number};
use crate::shared;
use crate::table::{day, durable, is_shared, micros, now, signed, statement, write_time};

/// Grants a free lock to the request if it is first, and otherwise to the first waiter. A request
/// that does not get the lock joins the queue.
pub(crate) const ACQUIRE: &str = statement!("acquire_fair.sql");

/// Adds the statements that acquire the lock if it is the turn of this request, and otherwise add
/// the request to the queue. Returns the position of the result.
pub(crate) fn add_acquire(
    message: &mut Message<'_>,
    key: Parameter,
    command: &Command<'_>,
    attempt: u32,
    queue: QueueOptions,
) -> usize {
    let tokens = &command.tokens;
    let waiter = queue.waiter.as_ref();
    let token = tokens.token(attempt);
    let waiting = tokens.waiter_token();
    let values = [
        key,
        bytes("TOKEN", Some(token.as_bytes())),
        bytes("WAITING", waiter.map(|_| waiting.as_bytes())),
        number("TTL", Some(micros(command.ttl))),
        number("FLOOR", command.fence.map(signed)),
        age(message, waiter),
        number("LEASE", waiter.map(|waiter| micros(waiter.lease))),
        number("WAITERS", queue.max_waiters),
        number("MOST", Some(command.sharing.max_holders())),
        tokens_of("EARLIER", tokens, command.unanswered_attempts),
    ];
    if !command.sharing.is_shared() {
        return message.add(ACQUIRE, &values);
    }
    message.add(shared::REMOVE_OVER, &values);
    message.add(shared::ACQUIRE, &values)
}

pub(crate) fn acquire_reply(command: &Command<'_>, row: &SimpleQueryRow) -> Option<Reply> {
    let [has_turn, has_fence, is_full] =
        ["has_turn", "has_fence", "is_full"].map(|column| row.get(column) == Some("t"));
    let state = PostgresKeyRow::of(row);
    Some(if has_turn && has_fence {
        Reply::Granted {
            fence: command.fence.map(|_| state.fence),
        }
    } else if has_turn {
        state.fence_error(command.fence)?
    } else if is_full {
        Reply::QueueFull(state.for_other())
    } else {
        Reply::Refused(state.for_other())
    })
}

/// Adds the statements that release the lock of these attempts, and leave the queue. Then the first
/// waiter gets the lock, or all waiters that can share it with the other holders. Returns the
/// position of the first of two results.
pub(crate) fn add_release(
    message: &mut Message<'_>,
    key: Parameter,
    command: &Command<'_>,
    attempts: &[u32],
    next: Option<&(TokenFactory<'_>, Waiter)>,
) -> usize {
    let waiting = next.map(|(tokens, _)| tokens.waiter_token());
    let waiter = next.map(|(_, waiter)| waiter);
    let values = [
        key,
        tokens_of("OWN", &command.tokens, attempts),
        bytes("LEAVING", Some(command.tokens.waiter_token().as_bytes())),
        bytes("WAITING", waiting.as_ref().map(|token| token.as_bytes())),
        age(message, waiter),
        number("LEASE", waiter.map(|waiter| micros(waiter.lease))),
        number("MOST", waiter.map(|waiter| waiter.sharing.max_holders())),
    ];
    let first = message.add(shared::REMOVE_LEAVING, &values);
    message.add(shared::RELEASE, &values);
    first
}

pub(crate) fn release_reply(command: &Command<'_>, results: &[Rows]) -> Option<Reply> {
    let Action::Release {
        holder_token_count, ..
    } = command.action
    else {
        return None;
    };
    let share = results[0].first()?;
    let lock = results[1].first()?;
    // Which of the attempts held the lock, counted from 1.
    let place = share
        .get("own_place")
        .or(lock.get("own_place"))
        .and_then(|place| place.parse().ok());
    Some(Reply::Released {
        was_held: place.is_some_and(|place: usize| place <= holder_token_count),
        force_release_marker: hex(lock.get("note")),
    })
}

/// Returns how long a waiter has waited. All statements of a message read the same time, so each
/// counts as a microsecond to keep the order.
fn age(message: &Message<'_>, waiter: Option<&Waiter>) -> Parameter {
    let later_by = message.statement_count() as i64;
    number("AGE", waiter.map(|waiter| micros(waiter.waited) - later_by))
}

fn tokens_of(word: &'static str, tokens: &TokenFactory<'_>, attempts: &[u32]) -> Parameter {
    let own: Vec<_> = attempts.iter().map(|own| tokens.token(*own)).collect();
    list(word, own.iter().map(|own| Some(own.as_bytes())))
}
