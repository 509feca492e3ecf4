//! Locks that are granted in the order of the requests: fair locks and shared locks.
//!
//! To acquire or to release such a lock takes one message of several statements: see [`message`](crate::message).

use std::time::Duration;

use tenure_client::engine::{Bytes, Command, QueueOptions, StoreError, TokenFactory, Waiter};

use crate::connection::PostgresConnection;
use crate::message::{LOCK, bytes, execute, hex, integer, list, number};
use crate::shared;
use crate::table::{PostgresKeyRow, is_shared, micros, now, signed};

/// The result of an attempt.
pub(crate) enum PostgresAttemptOutcome {
    Granted {
        fence: i64,
    },
    /// It is the turn of the request, but no fencing token can be issued.
    NoFence(PostgresKeyRow),
    Refused {
        state: PostgresKeyRow,
        is_full: bool,
    },
}

const ACQUIRE: &str = concat!(
    "with p as materialized (select KEY k, TOKEN t, WAITING w, TTL ttl, FLOOR floor, AGE age, LEASE lease, WAITERS waiters, ", now!(), " us),
    l as materialized (select l.*, l.until_us <= p.us free from tenure_locks l, p where l.key = p.k),
    q as materialized (select q.* from tenure_queue q, p where q.key = p.k and q.alive_us > p.us),
    f as materialized (select * from q order by came_us, token limit 1),
    m as materialized (select least(min(q.came_us) filter (where q.token = p.w), p.us - p.age) came,
        count(*) filter (where q.token = p.w) > 0 waits, count(q.token) waiters
      from p left join q on true group by p.us, p.age),
    d as materialized (select case when l.free then f.token is null or coalesce(f.token = p.w or (p.w is not null and m.came < f.came_us), false)
          else coalesce(l.token = p.w, false) end turn,
        p.floor is null or greatest(l.fence, p.floor) <= p.us + 86400000000 fence_ok
      from p, l, m left join f on true),
    g as (update tenure_locks x set token = case when not d.turn then f.token when d.fence_ok then p.t end,
        until_us = case when not d.turn then p.us + f.lease_us when d.fence_ok then p.us + p.ttl else 0 end,
        fence = case when d.turn and d.fence_ok and p.floor is not null then greatest(x.fence + 1, p.us, p.floor + 1) else x.fence end
      from p, l, d left join f on true
      where x.key = p.k and (l.free or d.turn and d.fence_ok)
      returning x.token, x.until_us, x.fence, case when not (select turn from d)
        then pg_notify('tenure_released', encode(x.key, 'hex') || '=' || encode(x.token, 'hex')) end),
    o as (delete from tenure_queue x using p, l, d where x.key = p.k and (x.alive_us <= p.us and x.token is distinct from p.w
        or case when d.turn then d.fence_ok and x.token = p.w else l.free and x.token = (select token from f) end)),
    j as (insert into tenure_queue as x select p.k, p.w, m.came, p.us + p.lease, p.lease from p, l, d, m
      where p.w is not null and not d.turn and (m.waits or p.waiters is null or m.waiters - l.free::int < p.waiters)
      on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us returning 1),
    c as (delete from tenure_holders x using p, l where ", is_shared!("l"), " and x.key = p.k and x.until_us <= p.us)
    select d.turn, d.fence_ok, p.w is not null and not d.turn and not exists (select from j),
      encode(coalesce(g.token, case when not l.free then l.token end), 'hex'), coalesce(g.until_us, l.until_us), coalesce(g.fence, l.fence),
      encode(case when l.note_until_us > p.us then l.note end, 'hex'), p.us,
      case when g.token is null then set_config('synchronous_commit', 'off', true) end
    from p, l, d left join g on true"
);

const RELEASE: &str = concat!(
    "with p as materialized (select KEY k, OWN own, LEAVING w, WAITING n, AGE age, LEASE lease, MOST most, ", now!(), " us),
    l as materialized (select l.*, array_position(p.own, l.token) place,
        l.token = any (p.own) or (l.token = p.w and l.until_us > p.us) gives
      from tenure_locks l, p where l.key = p.k),
    a as materialized (select q.* from tenure_queue q, p where q.key = p.k and q.alive_us > p.us and q.token <> p.w),
    q as materialized (select a.token, a.came_us, a.lease_us, a.most from a, p where p.n is null or a.token <> p.n
      union all select p.n, least((select came_us from a where a.token = p.n), p.us - p.age), p.lease, p.most from p where p.n is not null),
    f as materialized (select * from q order by came_us, token limit 1),
    g as (update tenure_locks x set token = f.token, until_us = coalesce(p.us + f.lease_us, 0)
      from p, l left join f on true where x.key = p.k and l.gives
      returning pg_notify('tenure_released', encode(x.key, 'hex') || coalesce('=' || encode(x.token, 'hex'), ''))),
    o as (delete from tenure_queue x using p, l where x.key = p.k and (x.token = p.w or (l.gives and x.token = (select token from f)))),
    j as (insert into tenure_queue as x select p.k, q.token, q.came_us, p.us + q.lease_us, q.lease_us, q.most from p, l, q
      where q.token = p.n and not (coalesce(l.gives, false) and q.token = (select token from f))
      on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us)
    select l.place, encode(case when l.note_until_us > p.us then l.note end, 'hex'), l.until_us > p.us and ", is_shared!("l"), ",
      set_config('synchronous_commit', 'off', true), (select count(*) from g) from p, l"
);

/// Acquires the lock if it is the turn of this request. Otherwise adds the request to the queue.
pub(crate) fn acquire(
    connection: &PostgresConnection,
    timeout: Duration,
    command: &Command<'_>,
    attempt: u32,
    queue: QueueOptions,
) -> Result<PostgresAttemptOutcome, StoreError> {
    let (tokens, waiter) = (&command.tokens, queue.waiter.as_ref());
    let (token, waiting) = (tokens.token(attempt), tokens.waiter_token());
    let earlier = command
        .unanswered_attempts
        .iter()
        .map(|own| tokens.token(*own));
    let earlier: Vec<_> = earlier.collect();
    let values = [
        bytes("KEY", Some(command.key)),
        bytes("TOKEN", Some(token.as_bytes())),
        bytes("WAITING", waiter.map(|_| waiting.as_bytes())),
        number("TTL", Some(micros(command.ttl))),
        number("FLOOR", command.fence.map(signed)),
        number("AGE", waiter.map(|waiter| micros(waiter.waited))),
        number("LEASE", waiter.map(|waiter| micros(waiter.lease))),
        number("WAITERS", queue.max_waiters),
        number("MOST", Some(command.sharing.max_holders())),
        list("EARLIER", earlier.iter().map(|own| own.as_bytes())),
    ];
    let statements: &[_] = match command.sharing.is_shared() {
        true => &[LOCK, shared::REMOVE_OVER, shared::ACQUIRE],
        false => &[LOCK, ACQUIRE],
    };
    let rows = execute(connection, timeout, statements, &values)?;
    let Some(row) = rows.last() else {
        return Ok(PostgresAttemptOutcome::Refused {
            state: PostgresKeyRow::default(),
            is_full: false,
        });
    };
    let is = |column| row.get(column) == Some("t");
    let state = PostgresKeyRow {
        token: hex(row.get(3)),
        until_us: integer(row.get(4)),
        fence: integer(row.get(5)),
        note: hex(row.get(6)),
        now_us: integer(row.get(7)),
    };
    Ok(match (is(0), is(1)) {
        (true, true) => PostgresAttemptOutcome::Granted { fence: state.fence },
        (true, false) => PostgresAttemptOutcome::NoFence(state),
        (false, _) => PostgresAttemptOutcome::Refused {
            state,
            is_full: is(2),
        },
    })
}

/// Releases the lock of these attempts, and leaves the queue. Then the first waiter gets the lock, or all waiters that can share it with
/// the other holders. Returns which of the attempts held the lock, and the marker of a forced release.
pub(crate) fn release(
    connection: &PostgresConnection,
    timeout: Duration,
    command: &Command<'_>,
    attempts: &[u32],
    next: Option<&(TokenFactory<'_>, Waiter)>,
) -> Result<(Option<usize>, Option<Bytes>), StoreError> {
    let tokens = &command.tokens;
    let own: Vec<_> = attempts.iter().map(|own| tokens.token(*own)).collect();
    let waiting = next.map(|(tokens, _)| tokens.waiter_token());
    let waiter = next.map(|(_, waiter)| waiter);
    let values = [
        bytes("KEY", Some(command.key)),
        list("OWN", own.iter().map(|own| own.as_bytes())),
        bytes("LEAVING", Some(tokens.waiter_token().as_bytes())),
        bytes("WAITING", waiting.as_ref().map(|token| token.as_bytes())),
        number("AGE", waiter.map(|waiter| micros(waiter.waited))),
        number("LEASE", waiter.map(|waiter| micros(waiter.lease))),
        number("MOST", waiter.map(|waiter| waiter.sharing.max_holders())),
    ];
    let release = |statements: &[_]| execute(connection, timeout, statements, &values);
    let of_several = [LOCK, shared::REMOVE_LEAVING, shared::RELEASE];
    let mut rows = match command.sharing.is_shared() {
        true => release(&of_several)?,
        false => release(&[LOCK, RELEASE])?,
    };
    if rows.last().is_some_and(|row| row.get(2) == Some("t")) {
        // The request was only waiting. The waiters behind it may now be able to share the lock.
        rows = release(&of_several)?;
    }
    let place = rows.iter().find_map(|row| row.get(0)?.parse().ok());
    Ok((
        place.map(|place: usize| place - 1),
        hex(rows.last().and_then(|row| row.get(1))),
    ))
}
