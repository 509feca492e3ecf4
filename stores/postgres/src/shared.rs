//! Shared locks, which several requests hold at the same time: readers and permits.
//!
//! Each holder has a row in `tenure_holders`. Meanwhile the row in `tenure_locks` contains the token `*`, followed by the common fencing
//! token of the holders, and the latest end of their leases. So a request for an exclusive lock finds it taken. If that row has another
//! token, or none, the rows in `tenure_holders` are old and have no meaning.
//!
//! Each statement that adds or removes a holder first locks the row in `tenure_locks`, and removes holders whose leases have ended.

use std::time::Duration;

use tenure_client::engine::{Bytes, Command, Reply};
use tokio_postgres::SimpleQueryRow;

use crate::connection::PostgresConnection;
use crate::error::PostgresError;
use crate::key_row::{PostgresKeyRow, state};
use crate::message::{Message, Parameter, bytes, execute, hex, number};
use crate::row_locks::LOCK_ONE;
use crate::table::{day, durable, is_shared, micros, now, write_time};

/// Removes waiters and holders whose leases have ended, and rows that earlier attempts of this request have written.
///
/// `between 0 and` makes the server expect only a few such rows, so that it uses the index.
pub(crate) const REMOVE_OVER: &str = concat!(
    "with q as (delete from tenure_queue where key = KEY and alive_us <= (select ",
    now!(),
    ")),
    e as (delete from tenure_holders where key = KEY and token = any (EARLIER))
    delete from tenure_holders where key = KEY and until_us between 0 and (
      select case when ",
    is_shared!("l"),
    " then ",
    now!(),
    " else 9223372036854775807 end from tenure_locks l where l.key = KEY)"
);

/// Reads the queue, and the number and the lowest limit of the holders if `$are_valid`. 4294967295 means no limit. The count stops
/// above the highest limit that matters, so that the time does not grow with the number of readers.
macro_rules! queue_and_holders {
    ($are_valid:literal) => {
        concat!(
            "queue as materialized (select token, came_us, lease_us, most from tenure_queue where key = KEY),
    lowest as materialized (select min(most) most from tenure_holders where key = KEY and most < 4294967295 and ", $are_valid, "),
    holders as materialized (select most, (select true from tenure_holders where key = KEY and token = WAITING) is not null has_waiter,
        (select count(*) from (select from tenure_holders where key = KEY and ", $are_valid, " limit coalesce(
          greatest(lowest.most, nullif(MOST, 4294967295), (select max(most) from queue where most < 4294967295)), 1) + 1) h) number
      from lowest)"
        )
    };
}

/// Grants the lock to the next waiters that can share it, up to 100 at once, and notifies their clients.
///
/// `present` contains the number of holders and their lowest limit. It has no row if no request may join them. `waiting` contains the
/// queue. In rare cases a waiter already holds a share. It does not get a second one.
macro_rules! admit {
    () => {
        "admitted as materialized (select w.token, w.lease_us, w.most from present, (
        select w.*, min(w.most) over o lowest, count(*) filter (where h.token is null) over o - (h.token is null)::int as before
        from (select * from waiting order by came_us, token limit 100) w left join tenure_holders h on h.key = KEY and h.token = w.token
        window o as (order by w.came_us, w.token)) w
      where present.number + w.before < least(present.most, w.lowest)),
    woken as (insert into tenure_holders (key, token, until_us, most) select KEY, token, c.us + lease_us, most from c, admitted
      on conflict (key, token) do update set until_us = excluded.until_us, most = excluded.most
      returning pg_notify('tenure_released', encode(key, 'hex') || '=' || encode(token, 'hex')))"
    };
}

/// Acquires a share of the lock. The values and columns are the same as in the statement for a fair lock.
///
/// While the lock is held exclusively, plain requests wait outside the queue. When the lock is then handed over to a holder that shares it,
/// a notification tells them to join the queue.
pub(crate) const ACQUIRE: &str = concat!(
    "with c as materialized (select ", now!(), " us),
    lock as materialized (select l.*, l.until_us > c.us and not ", is_shared!("l"), " is_exclusive from c, tenure_locks l where l.key = KEY),
    ", queue_and_holders!("true"), ",
    first as materialized (select * from queue order by came_us, token limit 1),
    own as materialized (select least((select came_us from queue where token = WAITING), c.us - AGE) came_us from c),
    turn as materialized (select case when lock.is_exclusive then coalesce(lock.token = WAITING, false)
          else holders.has_waiter or (holders.number < least(holders.most, MOST)
            and (first.token is null or coalesce(first.token = WAITING or own.came_us < first.came_us, false))) end has_come,
        case when holders.number > 0 and length(lock.token) > 1 then lock.fence end common_fence
      from lock, holders, own left join first on true),
    decision as materialized (select
        has_come and coalesce(FLOOR is null or common_fence > FLOOR or greatest(lock.fence, FLOOR) <= c.us + ", day!(), ", false) grants,
        not has_come and not lock.is_exclusive and holders.number = 0 hands_over,
        case when FLOOR is null or common_fence > FLOOR then common_fence else greatest(lock.fence + 1, c.us, FLOOR + 1) end fence
      from c, lock, holders, turn),
    present as materialized (select number + (not has_waiter)::int number, least(most, MOST) most from holders, decision where grants),
    waiting as materialized (select * from queue where token is distinct from WAITING),
    ", admit!(), ",
    granted as (insert into tenure_holders (key, token, until_us, most) select KEY, TOKEN, c.us + TTL, MOST from c, decision where grants),
    replaced as (delete from tenure_holders using decision where grants and key = KEY and token = WAITING),
    changed as (update tenure_locks l set
        token = case when grants then ('*' || coalesce(decision.fence::text, ''))::bytea
          when hands_over then first.token when holders.number > 0 then l.token end,
        until_us = case when hands_over then c.us + first.lease_us else coalesce(greatest(
          (select max(until_us) from tenure_holders
            where key = KEY and not (grants and token is not distinct from WAITING) and token not in (select token from admitted)),
          case when grants then c.us + TTL end, (select max(c.us + lease_us) from admitted)), 0) end,
        fence = case when grants then coalesce(decision.fence, l.fence) else l.fence end
      from c, lock, holders, decision left join first on true where l.key = KEY and (grants or not lock.is_exclusive)
      returning l.token, l.until_us, l.fence, case when hands_over or lock.is_exclusive then pg_notify('tenure_released',
        encode(l.key, 'hex') || '=' || case when hands_over then encode(l.token, 'hex') else '2a' end) end),
    gone as (delete from tenure_queue using decision where key = KEY and case when grants then token = WAITING or token in (select token from admitted)
        else hands_over and token = (select token from first) end),
    joined as (insert into tenure_queue (key, token, came_us, alive_us, lease_us, most)
      select KEY, WAITING, own.came_us, c.us + LEASE, LEASE, MOST from c, own, turn, decision
      where WAITING is not null and not has_come and (WAITERS is null or exists (select from queue where token = WAITING)
        or (select count(*) from queue) - hands_over::int < WAITERS)
      on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us returning 1)
    select has_come, grants, WAITING is not null and not has_come and not exists (select from joined),
      encode(coalesce(changed.token, lock.token), 'hex'), coalesce(changed.until_us, lock.until_us), coalesce(changed.fence, lock.fence),
      encode(case when lock.note_until_us > c.us then lock.note end, 'hex'), c.us,
      case when grants then ", durable!(), " end, (select count(*) from woken)
    from c, lock, turn, decision left join changed on true"
);

/// Removes the shares of the request that releases the lock, and waiters whose leases have ended. If others hold the lock, also removes
/// holders whose leases have ended. Returns which of the tokens held a share.
pub(crate) const REMOVE_LEAVING: &str = concat!(
    "with l as materialized (select l.until_us, ",
    now!(),
    " us from tenure_locks l where l.key = KEY and ",
    is_shared!("l"),
    "),
    q as (delete from tenure_queue where key = KEY and (token = LEAVING or alive_us <= (select ",
    now!(),
    "))),
    o as (delete from tenure_holders h using l where h.key = KEY and h.token = any (OWN || LEAVING)
      and (h.token <> LEAVING or h.until_us > l.us) returning h.token),
    r as (delete from tenure_holders where key = KEY and token <> all (OWN)
      and until_us between 0 and (select us from l where until_us > us))
    select min(array_position(OWN, token)) from o"
);

/// Releases a shared or a fair lock, after `REMOVE_LEAVING`. Returns which of the tokens held it exclusively, and the marker of a forced
/// release.
pub(crate) const RELEASE: &str = concat!(
    "with c as materialized (select ", now!(), " us),
    lock as materialized (select l.*, l.until_us > c.us is_held, coalesce(", is_shared!("l"), ", false) is_shared
      from c, tenure_locks l where l.key = KEY),
    ", queue_and_holders!("(select is_shared from lock)"), ",
    waiting as materialized (select * from queue where token is distinct from WAITING
      union all select WAITING, least((select came_us from queue where token = WAITING), c.us - AGE), LEASE, MOST from c, lock where WAITING is not null),
    first as materialized (select * from waiting order by came_us, token limit 1),
    decision as materialized (select case when is_shared then holders.number = 0
        else coalesce(lock.token = any (OWN) or is_held and lock.token = LEAVING, false) end hands_over
      from lock, holders),
    present as materialized (select holders.* from lock, holders where is_shared and is_held and holders.number > 0),
    ", admit!(), ",
    changed as (update tenure_locks l set token = case when hands_over then first.token else l.token end,
        until_us = case when hands_over then coalesce(c.us + first.lease_us, 0) else greatest(
          (select max(until_us) from tenure_holders where key = KEY and token not in (select token from admitted)),
          (select max(c.us + lease_us) from admitted)) end
      from c, lock, decision left join first on true where l.key = KEY and (hands_over or is_shared)
      returning case when hands_over
        then pg_notify('tenure_released', encode(l.key, 'hex') || coalesce('=' || encode(l.token, 'hex'), '')) end),
    served as materialized (select token from admitted union all select token from first, decision where hands_over),
    gone as (delete from tenure_queue where key = KEY and token in (select token from served)),
    joined as (insert into tenure_queue (key, token, came_us, alive_us, lease_us, most)
      select KEY, token, came_us, c.us + lease_us, lease_us, most from c, waiting where token = WAITING and token not in (select token from served)
      on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us)
    select array_position(OWN, lock.token), encode(case when lock.note_until_us > c.us then lock.note end, 'hex'),
      (select count(*) from changed), (select count(*) from woken) from c, lock"
);

/// Renews a share. The row of the lock contains the latest end of all leases. The other holders are read only if this lease was the last to
/// end, and now ends earlier. Selects the state of the lock, and whether the share was renewed.
const RENEW: &str = concat!(
    "with c as materialized (select ", now!(), " us),
    lock as materialized (select * from tenure_locks where key = KEY),
    renewed as materialized (select h.until_us, ", write_time!(), " + TTL new_until_us
      from lock, tenure_holders h where ", is_shared!("lock"), " and h.key = KEY and h.token = OLD),
    changed as (update tenure_holders h set token = NEW, until_us = r.new_until_us from renewed r where h.key = KEY and h.token = OLD),
    longer as (update tenure_locks l set until_us = case when r.new_until_us >= l.until_us then r.new_until_us
        when r.until_us < l.until_us then l.until_us
        else greatest(r.new_until_us, (select max(until_us) from tenure_holders where key = KEY and token <> OLD)) end
      from renewed r where l.key = KEY)
    select ", state!("lock"), ", (select ", durable!(), " from renewed) from c, lock"
);

/// Releases the lock by force, for all holders or only for the one with the token `ONLY`.
const FORCE_RELEASE: &str = concat!(
    "with c as materialized (select ", now!(), " us),
    lock as materialized (select l.*, ", is_shared!("l"), " is_shared from c, tenure_locks l where l.key = KEY and l.until_us > c.us),
    removed as (delete from tenure_holders h using lock where is_shared and h.key = KEY and (ONLY is null or h.token = ONLY) returning h.token),
    found as materialized (select case when is_shared then (select token from removed limit 1) else lock.token end token,
        (select max(until_us) from tenure_holders where is_shared and key = KEY and token <> ONLY) others_until_us
      from lock where is_shared or ONLY is null or lock.token = ONLY),
    changed as (update tenure_locks l set token = case when others_until_us is not null then l.token end, until_us = coalesce(others_until_us, 0),
        note = NOTE || case when is_shared and ONLY is null then '*' else found.token end,
        note_until_us = c.us + least(greatest(l.until_us - c.us, 60000000), 2592000000000)
      from c, lock, found where l.key = KEY and found.token is not null
      returning pg_notify('tenure', '!' || encode(l.key, 'hex')))
    select encode(token, 'hex'), (select count(*) from changed) from found where token is not null"
);

/// Adds the statement that renews a share, and replaces its token. Returns the position of the result.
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
    match row.get(5) {
        Some(_) => Reply::Granted { fence: None },
        None => Reply::Refused(PostgresKeyRow::of(row, 0).for_former_holder(command)),
    }
}

/// Releases a key by force, for all holders or only for the one with the token `expected_token`. Returns one of the removed tokens.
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
    let rows = execute(connection, timeout, &[LOCK_ONE, FORCE_RELEASE], &values)?;
    Ok(rows.first().and_then(|row| hex(row.get(0))))
}
