//! Locks that are granted in the order of the requests: fair locks and shared locks.
//!
//! The statements run after the row of the lock [was locked](crate::row_locks). If `KEY` is null, they change nothing.

use tenure_client::engine::{Action, Command, QueueOptions, Reply, TokenFactory, Waiter};
use tokio_postgres::SimpleQueryRow;

use crate::key_row::PostgresKeyRow;
use crate::message::{Message, Parameter, Rows, bytes, hex, list, number};
use crate::shared;
use crate::table::{day, durable, is_shared, micros, now, signed};

const ACQUIRE: &str = concat!(
    "with p as materialized (select TOKEN t, WAITING w, TTL ttl, FLOOR floor, AGE age, LEASE lease, WAITERS waiters, ", now!(), " us),
    l as materialized (select l.*, l.until_us <= p.us free from tenure_locks l, p where l.key = KEY),
    q as materialized (select q.* from tenure_queue q, p where q.key = KEY and q.alive_us > p.us),
    f as materialized (select * from q order by came_us, token limit 1),
    m as materialized (select least(min(q.came_us) filter (where q.token = p.w), p.us - p.age) came,
        count(*) filter (where q.token = p.w) > 0 waits, count(q.token) waiters
      from p left join q on true group by p.us, p.age),
    d as materialized (select case when l.free then f.token is null or coalesce(f.token = p.w or (p.w is not null and m.came < f.came_us), false)
          else coalesce(l.token = p.w, false) end turn,
        p.floor is null or greatest(l.fence, p.floor) <= p.us + ", day!(), " fence_ok
      from p, l, m left join f on true),
    g as (update tenure_locks x set token = case when not d.turn then f.token when d.fence_ok then p.t end,
        until_us = case when not d.turn then p.us + f.lease_us when d.fence_ok then p.us + p.ttl else 0 end,
        fence = case when d.turn and d.fence_ok and p.floor is not null then greatest(x.fence + 1, p.us, p.floor + 1) else x.fence end
      from p, l, d left join f on true
      where x.key = KEY and (l.free or d.turn and d.fence_ok)
      returning x.token, x.until_us, x.fence, case when not (select turn from d)
        then pg_notify('tenure_released', encode(x.key, 'hex') || '=' || encode(x.token, 'hex')) end),
    o as (delete from tenure_queue x using p, l, d where x.key = KEY and (x.alive_us <= p.us and x.token is distinct from p.w
        or case when d.turn then d.fence_ok and x.token = p.w else l.free and x.token = (select token from f) end)),
    j as (insert into tenure_queue as x select KEY, p.w, m.came, p.us + p.lease, p.lease from p, l, d, m
      where p.w is not null and not d.turn and (m.waits or p.waiters is null or m.waiters - l.free::int < p.waiters)
      on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us returning 1),
    c as (delete from tenure_holders x using p, l where ", is_shared!("l"), " and x.key = KEY and x.until_us <= p.us)
    select d.turn, d.fence_ok, p.w is not null and not d.turn and not exists (select from j),
      encode(coalesce(g.token, case when not l.free then l.token end), 'hex'), coalesce(g.until_us, l.until_us), coalesce(g.fence, l.fence),
      encode(case when l.note_until_us > p.us then l.note end, 'hex'), p.us,
      case when g.token is not null then ", durable!(), " end
    from p, l, d left join g on true"
);

/// Adds the statements that acquire the lock if it is the turn of this request, and otherwise add the request to the queue. Returns the
/// position of the result.
pub(crate) fn add_acquire(
    message: &mut Message<'_>,
    key: Parameter,
    command: &Command<'_>,
    attempt: u32,
    queue: QueueOptions,
) -> usize {
    let (tokens, waiter) = (&command.tokens, queue.waiter.as_ref());
    let (token, waiting) = (tokens.token(attempt), tokens.waiter_token());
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
    let [has_turn, has_fence, is_full] = [0, 1, 2].map(|column| row.get(column) == Some("t"));
    let state = PostgresKeyRow::of(row, 3);
    Some(match has_turn {
        true if has_fence => Reply::Granted {
            fence: command.fence.map(|_| state.fence),
        },
        true => state.fence_error(command.fence)?,
        false if is_full => Reply::QueueFull(state.for_other()),
        false => Reply::Refused(state.for_other()),
    })
}

/// Adds the statements that release the lock of these attempts, and leave the queue. Then the first waiter gets the lock, or all waiters
/// that can share it with the other holders. Returns the position of the first of two results.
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
    let (share, lock) = (results[0].first()?, results[1].first()?);
    // Which of the attempts held the lock, counted from 1.
    let place = share
        .get(0)
        .or(lock.get(0))
        .and_then(|place| place.parse().ok());
    Some(Reply::Released {
        was_held: place.is_some_and(|place: usize| place <= holder_token_count),
        force_release_marker: hex(lock.get(1)),
    })
}

/// Returns how long a waiter has waited. All statements of a message read the same time, so each counts as a microsecond to keep the order.
fn age(message: &Message<'_>, waiter: Option<&Waiter>) -> Parameter {
    let later_by = message.statement_count() as i64;
    number("AGE", waiter.map(|waiter| micros(waiter.waited) - later_by))
}

fn tokens_of(word: &'static str, tokens: &TokenFactory<'_>, attempts: &[u32]) -> Parameter {
    let own: Vec<_> = attempts.iter().map(|own| tokens.token(*own)).collect();
    list(word, own.iter().map(|own| Some(own.as_bytes())))
}
