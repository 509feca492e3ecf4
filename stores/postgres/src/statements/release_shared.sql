-- Releases a shared or a fair lock, or ends a wait for it, and serves the queue.
--
-- Earlier statements of the transaction have locked the row in tenure_locks, and removed the shares
-- of the request and its place in the queue.
--
-- KEY      the lock. Null if its row could not be locked, and then nothing changes
-- OWN      the tokens of the request that leaves
-- LEAVING  the token under which it has waited
-- WAITING  the token of the next waiter in the same client, or null. AGE, LEASE and MOST describe
--          that waiter, as in acquire_shared.sql
--
-- README.md explains the other words in capitals.

-- 1. Read.

with clock as materialized (select NOW as now_us),

lock as materialized (
  select
    stored.*,
    stored.until_us > clock.now_us is_held,
    coalesce(STORED_IS_SHARED, false) is_shared
  from clock, tenure_locks stored
  where stored.key = KEY
),

--#include fragments/queue_and_holders.sql

-- The queue, with the next waiter of this client.
waiting as materialized (
  select * from queue where token is distinct from WAITING
  union all
  select
    WAITING,
    least((select came_us from queue where token = WAITING), clock.now_us - AGE),
    LEASE,
    MOST
  from clock, lock
  where WAITING is not null
),

first as materialized (select * from waiting order by came_us, token limit 1),

-- 2. The lock passes on if its last share is gone, or if this request has it alone.

decision as materialized (
  select
    case
      when is_shared then holders.number = 0
      else coalesce(lock.token = any (OWN) or is_held and lock.token = LEAVING, false)
    end hands_over
  from lock, holders
),

-- 3. If holders remain, admit the waiters that can join them.

present as materialized (
  select holders.*
  from lock, holders
  where is_shared and is_held and holders.number > 0
),

--#include fragments/admit.sql

-- 4. Write the row of the lock. If it passes on and nobody waits, it is free.

changed as (
  update tenure_locks stored
  set
    token = case when hands_over then first.token else stored.token end,
    until_us = case
      when hands_over then coalesce(clock.now_us + first.lease_us, 0)
      else greatest(
        (
          select max(until_us)
          from tenure_holders
          where key = KEY and token not in (select token from admitted)
        ),
        (select max(clock.now_us + lease_us) from admitted))
    end
  from clock, lock, decision
  left join first on true
  where stored.key = KEY and (hands_over or is_shared)
  returning case when hands_over then pg_notify(
    'tenure_released',
    encode(stored.key, 'hex') || coalesce('=' || encode(stored.token, 'hex'), ''))
  end
),

-- 5. Write the queue. Served waiters leave it, and the next waiter of this client joins it.

served as materialized (
  select token from admitted
  union all
  select token from first, decision where hands_over
),

gone as (
  delete from tenure_queue
  where key = KEY and token in (select token from served)
),

joined as (
  insert into tenure_queue (key, token, came_us, alive_us, lease_us, most)
  select KEY, token, came_us, clock.now_us + lease_us, lease_us, most
  from clock, waiting
  where token = WAITING and token not in (select token from served)
  on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us
)

-- 6. Reply. The client does not read the last two columns.

select
  array_position(OWN, lock.token) as own_place,
  encode(case when lock.note_until_us > clock.now_us then lock.note end, 'hex') as note,
  (select count(*) from changed),
  (select count(*) from woken)
from clock, lock
