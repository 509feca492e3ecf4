-- Replaces tokens: acquires and releases plain locks, and renews exclusive ones.
--
-- The setting tenure.locked has a bit for each key: 1 if the transaction has locked its row. The
-- other keys are not changed.
--
-- Each parameter is an array with one element for each replacement:
--
-- KEYS      the lock
-- PLACES    the position of its bit in tenure.locked
-- OLD       the token that it must have. Null if it must be free
-- NEW       the token to write. Null to free the lock
-- TTLS      the lease. In a release, the rest of the minimum hold time
-- FLOORS    the new fence must be above this. Null to keep the fence
-- RELEASES  whether this is a release
--
-- README.md explains the other words in capitals.

-- 1. Read each lock, and decide.

with clock as materialized (
  select NOW as now_us, current_setting('tenure.locked')::varbit as locked
),

request as materialized (
  select
    asked.*,
    lock.*,
    get_bit(clock.locked, asked.place::int) = 1
      and case
        when asked.old_token is null then coalesce(lock.until_us, 0) <= clock.now_us
        -- The token also counts after its lease has ended, because nobody has replaced it.
        else lock.token = asked.old_token
      end
      -- No fence is issued if the last one or the floor is more than a day ahead of the clock.
      and (asked.floor is null or greatest(lock.fence, asked.floor) <= clock.now_us + DAY)
      as matches,
    -- A new fence is above the last one and the floor, and not below the clock (rule S14).
    case
      when asked.floor is null then coalesce(lock.fence, 0)
      else greatest(
        least(coalesce(lock.fence, 0), clock.now_us + DAY) + 1,
        clock.now_us,
        asked.floor + 1)
    end as new_fence
  from clock, unnest(KEYS, PLACES, OLD, NEW, TTLS, FLOORS, RELEASES) with ordinality
    asked (asked_key, place, old_token, new_token, ttl_us, floor, releases, ordinal)
  left join lateral (select * from tenure_locks where key = asked.asked_key limit 1) lock on true
),

-- 2. Write. An update would need a join, for which the planner might read the whole index.

written as (
  insert into tenure_locks as existing (key, token, until_us, fence)
  select
    asked_key,
    new_token,
    case
      when new_token is null then 0
      when old_token is null or releases then clock.now_us + ttl_us
      -- A renewal counts from the write, so that a stalled one cannot shorten a later lease.
      else WRITE_TIME + ttl_us
    end,
    new_fence
  from clock, request
  where matches
  on conflict (key, slot) do update
  set token = excluded.token, until_us = excluded.until_us, fence = excluded.fence
  returning 1
)

-- 3. Reply with a row for each replacement. It has the state before the change.

select
  STATE,
  matches and has_written as is_replaced,
  new_fence,
  -- A free lock notifies waiting clients. A new token makes the commit wait for the disk.
  case when matches and has_written and new_token is null then
    pg_notify('tenure_released', encode(asked_key, 'hex'))::text
  end,
  case when matches and has_written and new_token is not null then DURABLE end
from clock, (select count(*) > 0 as has_written from written) outcome, request
order by ordinal
