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
use crate::table::{day, durable, is_shared, micros, now, signed};

/// Grants a free lock to the request if it is first, and otherwise to the first waiter. A request
/// that does not get the lock joins the queue.
pub(crate) const ACQUIRE: &str = concat!(
    "with request as materialized (
      select TOKEN as new_token, WAITING as waiter_token, TTL as ttl_us, FLOOR as floor, AGE as age_us, LEASE as lease_us,
        WAITERS as max_waiters, ", now!(), " as now_us),
    lock as materialized (
      select stored.*, stored.until_us <= request.now_us as is_free from tenure_locks stored, request where stored.key = KEY),
    queue as materialized (
      select waiter.* from tenure_queue waiter, request where waiter.key = KEY and waiter.alive_us > request.now_us),
    first as materialized (select * from queue order by came_us, token limit 1),
    own as materialized (
      select least(min(queue.came_us) filter (where queue.token = request.waiter_token), request.now_us - request.age_us) as came_us,
        count(*) filter (where queue.token = request.waiter_token) > 0 as waits, count(queue.token) as waiters
      from request left join queue on true group by request.now_us, request.age_us),
    decision as materialized (
      select case when lock.is_free then first.token is null or coalesce(first.token = request.waiter_token
            or (request.waiter_token is not null and own.came_us < first.came_us), false)
          else coalesce(lock.token = request.waiter_token, false) end as has_turn,
        request.floor is null or greatest(lock.fence, request.floor) <= request.now_us + ", day!(), " as has_fence
      from request, lock, own left join first on true),
    changed as (
      update tenure_locks stored set
        token = case when not decision.has_turn then first.token when decision.has_fence then request.new_token end,
        until_us = case when not decision.has_turn then request.now_us + first.lease_us
          when decision.has_fence then request.now_us + request.ttl_us else 0 end,
        fence = case when decision.has_turn and decision.has_fence and request.floor is not null
          then greatest(stored.fence + 1, request.now_us, request.floor + 1) else stored.fence end
      from request, lock, decision left join first on true
      where stored.key = KEY and (lock.is_free or decision.has_turn and decision.has_fence)
      returning stored.token, stored.until_us, stored.fence, case when not (select has_turn from decision)
        then pg_notify('tenure_released', encode(stored.key, 'hex') || '=' || encode(stored.token, 'hex')) end),
    gone as (
      delete from tenure_queue waiter using request, lock, decision
      where waiter.key = KEY and (waiter.alive_us <= request.now_us and waiter.token is distinct from request.waiter_token
        or case when decision.has_turn then decision.has_fence and waiter.token = request.waiter_token
          else lock.is_free and waiter.token = (select token from first) end)),
    joined as (
      insert into tenure_queue
      select KEY, request.waiter_token, own.came_us, request.now_us + request.lease_us, request.lease_us from request, lock, decision, own
      where request.waiter_token is not null and not decision.has_turn
        and (own.waits or request.max_waiters is null or own.waiters - lock.is_free::int < request.max_waiters)
      on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us returning 1),
    ended as (
      delete from tenure_holders holder using request, lock
      where ", is_shared!("lock"), " and holder.key = KEY and holder.until_us <= request.now_us)
    select decision.has_turn, decision.has_fence,
      request.waiter_token is not null and not decision.has_turn and not exists (select from joined) as is_full,
      encode(coalesce(changed.token, case when not lock.is_free then lock.token end), 'hex') as token,
      coalesce(changed.until_us, lock.until_us) as until_us, coalesce(changed.fence, lock.fence) as fence,
      encode(case when lock.note_until_us > request.now_us then lock.note end, 'hex') as note, request.now_us,
      case when changed.token is not null then ", durable!(), " end
    from request, lock, decision left join changed on true"
);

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
