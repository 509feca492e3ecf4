-- Acquires a share of a lock, or else joins its queue.
--
-- Earlier statements of the transaction have locked the row in tenure_locks, and removed expired
-- holders and waiters, the shares of this request's unanswered attempts, and all shares if the lock
-- is not shared. Every step here sees the tables as they were before this statement.
--
-- KEY      the lock. Null if its row could not be locked, and then nothing changes
-- TOKEN    the token of the new holder
-- TTL      its lease. All times are in microseconds
-- MOST     its limit on the number of holders
-- FLOOR    the fence must be above this. Null for no fence
-- WAITING  the token under which the request waits. Null if it does not wait
-- AGE      how long it has waited
-- LEASE    how long it keeps its place in the queue
-- WAITERS  the length at which the queue is full. Null for no limit
--
-- README.md explains the other words in capitals.

-- 1. Read.

with clock as materialized (select NOW as now_us),

lock as materialized (
  select stored.*, stored.until_us > clock.now_us and not STORED_IS_SHARED is_exclusive
  from clock, tenure_locks stored
  where stored.key = KEY
),

--#include fragments/queue_and_holders.sql

first as materialized (select * from queue order by came_us, token limit 1),

-- When this request came. It keeps an earlier place that it has in the queue.
own as materialized (
  select least((select came_us from queue where token = WAITING), clock.now_us - AGE) came_us
  from clock
),

-- 2. Decide.

turn as materialized (
  select
    case
      -- Was the lock handed over to this request?
      when lock.is_exclusive then coalesce(lock.token = WAITING, false)
      -- Was it admitted? Or is there room (rule S20), and has nobody waited longer (rule S19)?
      else holders.has_waiter
        or (holders.number < least(holders.most, MOST)
          and (first.token is null
            or coalesce(first.token = WAITING or own.came_us < first.came_us, false)))
    end has_come,
    -- The token of a shared lock is '*', followed by the fence of its holders if they have one.
    case when holders.number > 0 and length(lock.token) > 1 then lock.fence end common_fence
  from lock, holders, own
  left join first on true
),

decision as materialized (
  select
    -- No new fence is issued if the last one or the floor is more than a day ahead of the clock.
    has_come and coalesce(
      FLOOR is null or common_fence > FLOOR or greatest(lock.fence, FLOOR) <= clock.now_us + DAY,
      false) grants,
    -- The lock is free, but another request is first.
    not has_come and not lock.is_exclusive and holders.number = 0 hands_over,
    case
      when FLOOR is null or common_fence > FLOOR then common_fence
      else greatest(lock.fence + 1, clock.now_us, FLOOR + 1)
    end fence
  from clock, lock, holders, turn
),

-- 3. If the request gets its share, admit the waiters behind it too.

present as materialized (
  select number + (not has_waiter)::int number, least(most, MOST) most
  from holders, decision
  where grants
),

waiting as materialized (select * from queue where token is distinct from WAITING),

--#include fragments/admit.sql

-- 4. Write the share. It replaces one that the request got while it waited.

granted as (
  insert into tenure_holders (key, token, until_us, most)
  select KEY, TOKEN, clock.now_us + TTL, MOST
  from clock, decision
  where grants
),

replaced as (
  delete from tenure_holders
  using decision
  where grants and key = KEY and token = WAITING
),

-- 5. Write the row of the lock, unless another request holds it exclusively.

changed as (
  update tenure_locks stored
  set
    token = case
      when grants then ('*' || coalesce(decision.fence::text, ''))::bytea
      when hands_over then first.token
      when holders.number > 0 then stored.token
    end,
    until_us = case
      when hands_over then clock.now_us + first.lease_us
      -- The end of the last lease: of the unchanged shares, the new one, and the admitted ones.
      else coalesce(
        greatest(
          (
            select max(until_us)
            from tenure_holders
            where key = KEY
              and not (grants and token is not distinct from WAITING)
              and token not in (select token from admitted)
          ),
          case when grants then clock.now_us + TTL end,
          (select max(clock.now_us + lease_us) from admitted)),
        0)
    end,
    fence = case when grants then coalesce(decision.fence, stored.fence) else stored.fence end
  from clock, lock, holders, decision
  left join first on true
  where stored.key = KEY and (grants or not lock.is_exclusive)
  returning
    stored.token, stored.until_us, stored.fence,
    -- Wake the first waiter. Or tell plain requests, which wait outside the queue while the lock
    -- is exclusive, that it is now shared. '2a' is '*'.
    case when hands_over or lock.is_exclusive then pg_notify(
      'tenure_released',
      encode(stored.key, 'hex') || '='
        || case when hands_over then encode(stored.token, 'hex') else '2a' end)
    end
),

-- 6. Write the queue. The waiters that got the lock leave it.

gone as (
  delete from tenure_queue
  using decision
  where key = KEY and case
    when grants then token = WAITING or token in (select token from admitted)
    else hands_over and token = (select token from first)
  end
),

-- A request whose turn has not come keeps its place, or takes one unless the queue is full.
joined as (
  insert into tenure_queue (key, token, came_us, alive_us, lease_us, most)
  select KEY, WAITING, own.came_us, clock.now_us + LEASE, LEASE, MOST
  from clock, own, turn, decision
  where WAITING is not null
    and not has_come
    and (WAITERS is null
      or exists (select from queue where token = WAITING)
      or (select count(*) from queue) - hands_over::int < WAITERS)
  on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us
  returning 1
)

-- 7. Reply.

select
  has_come as has_turn,
  grants as has_fence,
  WAITING is not null and not has_come and not exists (select from joined) as is_full,
  encode(coalesce(changed.token, lock.token), 'hex') as token,
  coalesce(changed.until_us, lock.until_us) as until_us,
  coalesce(changed.fence, lock.fence) as fence,
  encode(case when lock.note_until_us > clock.now_us then lock.note end, 'hex') as note,
  clock.now_us,
  -- The client does not read the last two columns. A grant makes the commit wait for the disk.
  case when grants then DURABLE end,
  (select count(*) from woken)
from clock, lock, turn, decision
left join changed on true
