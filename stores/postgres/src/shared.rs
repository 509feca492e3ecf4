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
use crate::table::{day, durable, is_shared, micros, now, write_time};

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

/// Reads the queue, and the number and the lowest limit of the holders if `$are_valid`. 4294967295
/// means no limit. The count stops above the highest limit that matters, so that the time does not
/// grow with the number of readers.
macro_rules! queue_and_holders {
    ($are_valid:literal) => {
        concat!(
            "queue as materialized (select token, came_us, lease_us, most from tenure_queue where key = KEY),
    lowest as materialized (select min(most) most from tenure_holders where key = KEY and most < 4294967295 and ", $are_valid, "),
    holders as materialized (select most, (select true from tenure_holders where key = KEY and token = WAITING) is not null has_waiter,
        (select count(*) from (select from tenure_holders where key = KEY and ", $are_valid, " limit coalesce(
          greatest(lowest.most, nullif(MOST, 4294967295), (select max(most) from queue where most < 4294967295)), 1) + 1) counted) number
      from lowest)"
        )
    };
}

/// Grants the lock to the next waiters that can share it, up to 100 at once, and notifies their
/// clients.
///
/// `present` contains the number of holders and their lowest limit. It has no row if no request may
/// join them. `waiting` contains the queue. In rare cases a waiter already holds a share. It does
/// not get a second one.
macro_rules! admit {
    () => {
        "admitted as materialized (select waiter.token, waiter.lease_us, waiter.most from present, (
        select waiter.*, min(waiter.most) over arrivals lowest, count(*) filter (where holder.token is null) over arrivals - (holder.token is null)::int as before
        from (select * from waiting order by came_us, token limit 100) waiter left join tenure_holders holder on holder.key = KEY and holder.token = waiter.token
        window arrivals as (order by waiter.came_us, waiter.token)) waiter
      where present.number + waiter.before < least(present.most, waiter.lowest)),
    woken as (insert into tenure_holders (key, token, until_us, most) select KEY, token, clock.now_us + lease_us, most from clock, admitted
      on conflict (key, token) do update set until_us = excluded.until_us, most = excluded.most
      returning pg_notify('tenure_released', encode(key, 'hex') || '=' || encode(token, 'hex')))"
    };
}

/// Acquires a share of the lock. The values and columns are the same as in the statement for a fair
/// lock.
///
/// While the lock is held exclusively, plain requests wait outside the queue. When the lock is then
/// handed over to a holder that shares it, a notification tells them to join the queue.
pub(crate) const ACQUIRE: &str = concat!(
    "with clock as materialized (select ", now!(), " as now_us),
    lock as materialized (select stored.*, stored.until_us > clock.now_us and not ", is_shared!("stored"), " is_exclusive from clock, tenure_locks stored where stored.key = KEY),
    ", queue_and_holders!("true"), ",
    first as materialized (select * from queue order by came_us, token limit 1),
    own as materialized (select least((select came_us from queue where token = WAITING), clock.now_us - AGE) came_us from clock),
    turn as materialized (select case when lock.is_exclusive then coalesce(lock.token = WAITING, false)
          else holders.has_waiter or (holders.number < least(holders.most, MOST)
            and (first.token is null or coalesce(first.token = WAITING or own.came_us < first.came_us, false))) end has_come,
        case when holders.number > 0 and length(lock.token) > 1 then lock.fence end common_fence
      from lock, holders, own left join first on true),
    decision as materialized (select
        has_come and coalesce(FLOOR is null or common_fence > FLOOR or greatest(lock.fence, FLOOR) <= clock.now_us + ", day!(), ", false) grants,
        not has_come and not lock.is_exclusive and holders.number = 0 hands_over,
        case when FLOOR is null or common_fence > FLOOR then common_fence else greatest(lock.fence + 1, clock.now_us, FLOOR + 1) end fence
      from clock, lock, holders, turn),
    present as materialized (select number + (not has_waiter)::int number, least(most, MOST) most from holders, decision where grants),
    waiting as materialized (select * from queue where token is distinct from WAITING),
    ", admit!(), ",
    granted as (insert into tenure_holders (key, token, until_us, most) select KEY, TOKEN, clock.now_us + TTL, MOST from clock, decision where grants),
    replaced as (delete from tenure_holders using decision where grants and key = KEY and token = WAITING),
    changed as (update tenure_locks stored set
        token = case when grants then ('*' || coalesce(decision.fence::text, ''))::bytea
          when hands_over then first.token when holders.number > 0 then stored.token end,
        until_us = case when hands_over then clock.now_us + first.lease_us else coalesce(greatest(
          (select max(until_us) from tenure_holders
            where key = KEY and not (grants and token is not distinct from WAITING) and token not in (select token from admitted)),
          case when grants then clock.now_us + TTL end, (select max(clock.now_us + lease_us) from admitted)), 0) end,
        fence = case when grants then coalesce(decision.fence, stored.fence) else stored.fence end
      from clock, lock, holders, decision left join first on true where stored.key = KEY and (grants or not lock.is_exclusive)
      returning stored.token, stored.until_us, stored.fence, case when hands_over or lock.is_exclusive then pg_notify('tenure_released',
        encode(stored.key, 'hex') || '=' || case when hands_over then encode(stored.token, 'hex') else '2a' end) end),
    gone as (delete from tenure_queue using decision where key = KEY and case when grants then token = WAITING or token in (select token from admitted)
        else hands_over and token = (select token from first) end),
    joined as (insert into tenure_queue (key, token, came_us, alive_us, lease_us, most)
      select KEY, WAITING, own.came_us, clock.now_us + LEASE, LEASE, MOST from clock, own, turn, decision
      where WAITING is not null and not has_come and (WAITERS is null or exists (select from queue where token = WAITING)
        or (select count(*) from queue) - hands_over::int < WAITERS)
      on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us returning 1)
    select has_come as has_turn, grants as has_fence, WAITING is not null and not has_come and not exists (select from joined) as is_full,
      encode(coalesce(changed.token, lock.token), 'hex') as token,
      coalesce(changed.until_us, lock.until_us) as until_us, coalesce(changed.fence, lock.fence) as fence,
      encode(case when lock.note_until_us > clock.now_us then lock.note end, 'hex') as note, clock.now_us,
      case when grants then ", durable!(), " end, (select count(*) from woken)
    from clock, lock, turn, decision left join changed on true"
);

/// Removes the shares of the request that releases the lock, and waiters whose leases have ended.
/// If others hold the lock, also removes holders whose leases have ended. Returns which of the
/// tokens held a share.
pub(crate) const REMOVE_LEAVING: &str = concat!(
    "with lock as materialized (select stored.until_us, ",
    now!(),
    " as now_us from tenure_locks stored where stored.key = KEY and ",
    is_shared!("stored"),
    "),
    gone as (delete from tenure_queue where key = KEY and (token = LEAVING or alive_us <= (select ",
    now!(),
    "))),
    removed as (delete from tenure_holders holder using lock where holder.key = KEY and holder.token = any (OWN || LEAVING)
      and (holder.token <> LEAVING or holder.until_us > lock.now_us) returning holder.token),
    ended as (delete from tenure_holders where key = KEY and token <> all (OWN)
      and until_us between 0 and (select now_us from lock where until_us > now_us))
    select min(array_position(OWN, token)) as own_place from removed"
);

/// Releases a shared or a fair lock, after `REMOVE_LEAVING`. Returns which of the tokens held it
/// exclusively, and the marker of a forced release.
pub(crate) const RELEASE: &str = concat!(
    "with clock as materialized (select ", now!(), " as now_us),
    lock as materialized (select stored.*, stored.until_us > clock.now_us is_held, coalesce(", is_shared!("stored"), ", false) is_shared
      from clock, tenure_locks stored where stored.key = KEY),
    ", queue_and_holders!("(select is_shared from lock)"), ",
    waiting as materialized (select * from queue where token is distinct from WAITING
      union all select WAITING, least((select came_us from queue where token = WAITING), clock.now_us - AGE), LEASE, MOST from clock, lock where WAITING is not null),
    first as materialized (select * from waiting order by came_us, token limit 1),
    decision as materialized (select case when is_shared then holders.number = 0
        else coalesce(lock.token = any (OWN) or is_held and lock.token = LEAVING, false) end hands_over
      from lock, holders),
    present as materialized (select holders.* from lock, holders where is_shared and is_held and holders.number > 0),
    ", admit!(), ",
    changed as (update tenure_locks stored set token = case when hands_over then first.token else stored.token end,
        until_us = case when hands_over then coalesce(clock.now_us + first.lease_us, 0) else greatest(
          (select max(until_us) from tenure_holders where key = KEY and token not in (select token from admitted)),
          (select max(clock.now_us + lease_us) from admitted)) end
      from clock, lock, decision left join first on true where stored.key = KEY and (hands_over or is_shared)
      returning case when hands_over
        then pg_notify('tenure_released', encode(stored.key, 'hex') || coalesce('=' || encode(stored.token, 'hex'), '')) end),
    served as materialized (select token from admitted union all select token from first, decision where hands_over),
    gone as (delete from tenure_queue where key = KEY and token in (select token from served)),
    joined as (insert into tenure_queue (key, token, came_us, alive_us, lease_us, most)
      select KEY, token, came_us, clock.now_us + lease_us, lease_us, most from clock, waiting where token = WAITING and token not in (select token from served)
      on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us)
    select array_position(OWN, lock.token) as own_place,
      encode(case when lock.note_until_us > clock.now_us then lock.note end, 'hex') as note,
      (select count(*) from changed), (select count(*) from woken) from clock, lock"
);

/// Renews a share. The row of the lock contains the latest end of all leases. The other holders are
/// read only if this lease was the last to end, and now ends earlier. Selects the state of the
/// lock, and whether the share was renewed.
pub(crate) const RENEW: &str = concat!(
    "with clock as materialized (select ", now!(), " as now_us),
    lock as materialized (select * from tenure_locks where key = KEY),
    renewed as materialized (select holder.until_us, ", write_time!(), " + TTL new_until_us
      from lock, tenure_holders holder where ", is_shared!("lock"), " and holder.key = KEY and holder.token = OLD),
    changed as (update tenure_holders holder set token = NEW, until_us = renewal.new_until_us from renewed renewal where holder.key = KEY and holder.token = OLD),
    longer as (update tenure_locks stored set until_us = case when renewal.new_until_us >= stored.until_us then renewal.new_until_us
        when renewal.until_us < stored.until_us then stored.until_us
        else greatest(renewal.new_until_us, (select max(until_us) from tenure_holders where key = KEY and token <> OLD)) end
      from renewed renewal where stored.key = KEY)
    select ", state!("lock"), ", (select ", durable!(), " from renewed) as is_renewed from clock, lock"
);

/// Releases the lock by force, for all holders or only for the one with the token `ONLY`.
pub(crate) const FORCE_RELEASE: &str = concat!(
    "with clock as materialized (select ", now!(), " as now_us),
    lock as materialized (select stored.*, ", is_shared!("stored"), " is_shared from clock, tenure_locks stored where stored.key = KEY and stored.until_us > clock.now_us),
    removed as (delete from tenure_holders holder using lock where is_shared and holder.key = KEY and (ONLY is null or holder.token = ONLY) returning holder.token),
    found as materialized (select case when is_shared then (select token from removed limit 1) else lock.token end token,
        (select max(until_us) from tenure_holders where is_shared and key = KEY and token <> ONLY) others_until_us
      from lock where is_shared or ONLY is null or lock.token = ONLY),
    changed as (update tenure_locks stored set token = case when others_until_us is not null then stored.token end, until_us = coalesce(others_until_us, 0),
        note = NOTE || case when is_shared and ONLY is null then '*' else found.token end,
        note_until_us = clock.now_us + least(greatest(stored.until_us - clock.now_us, 60000000), 2592000000000)
      from clock, lock, found where stored.key = KEY and found.token is not null
      returning pg_notify('tenure', '!' || encode(stored.key, 'hex')))
    select encode(token, 'hex'), (select count(*) from changed) from found where token is not null"
);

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
    let rows = execute(connection, timeout, &[LOCK_ONE, FORCE_RELEASE], &values)?;
    Ok(rows.first().and_then(|row| hex(row.get(0))))
}
