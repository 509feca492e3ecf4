-- Acquires a fair lock, or else joins its queue. A free lock goes to this request if it is first,
-- and otherwise to the first waiter.
--
-- An earlier statement of the transaction has locked the row in tenure_locks.
--
-- KEY      the lock. Null if its row could not be locked, and then nothing changes
-- TOKEN    the token of the new holder
-- TTL      its lease
-- FLOOR    the fence must be above this. Null for no fence
-- WAITING  the token under which the request waits. Null if it does not wait
-- AGE      how long it has waited
-- LEASE    how long it keeps its place in the queue
-- WAITERS  the length at which the queue is full. Null for no limit
--
-- README.md explains the other words in capitals.

-- 1. Read.

with request as materialized (
  select
    TOKEN as new_token,
    WAITING as waiter_token,
    TTL as ttl_us,
    FLOOR as floor,
    AGE as age_us,
    LEASE as lease_us,
    WAITERS as max_waiters,
    NOW as now_us
),

lock as materialized (
  select stored.*, stored.until_us <= request.now_us as is_free
  from tenure_locks stored, request
  where stored.key = KEY
),

queue as materialized (
  select waiter.*
  from tenure_queue waiter, request
  where waiter.key = KEY and waiter.alive_us > request.now_us
),

first as materialized (select * from queue order by came_us, token limit 1),

-- When this request came, whether it is in the queue, and the length of the queue.
own as materialized (
  select
    least(
      min(queue.came_us) filter (where queue.token = request.waiter_token),
      request.now_us - request.age_us) as came_us,
    count(*) filter (where queue.token = request.waiter_token) > 0 as waits,
    count(queue.token) as waiters
  from request
  left join queue on true
  group by request.now_us, request.age_us
),

-- 2. Decide. The lock is granted if both columns are true.

decision as materialized (
  select
    case
      -- Has nobody waited longer (rule S19)?
      when lock.is_free then first.token is null
        or coalesce(
          first.token = request.waiter_token
            or (request.waiter_token is not null and own.came_us < first.came_us),
          false)
      -- Was the lock handed over to this request?
      else coalesce(lock.token = request.waiter_token, false)
    end as has_turn,
    -- No fence is issued if the last one or the floor is more than a day ahead of the clock.
    request.floor is null
      or greatest(lock.fence, request.floor) <= request.now_us + DAY as has_fence
  from request, lock, own
  left join first on true
),

-- 3. Grant the lock, or hand it over to the first waiter and notify that waiter. A free lock stays
--    free if the request has its turn but can get no fence.

changed as (
  update tenure_locks stored
  set
    token = case
      when not decision.has_turn then first.token
      when decision.has_fence then request.new_token
    end,
    until_us = case
      when not decision.has_turn then request.now_us + first.lease_us
      when decision.has_fence then request.now_us + request.ttl_us
      else 0
    end,
    fence = case
      when decision.has_turn and decision.has_fence and request.floor is not null
        then greatest(stored.fence + 1, request.now_us, request.floor + 1)
      else stored.fence
    end
  from request, lock, decision
  left join first on true
  where stored.key = KEY and (lock.is_free or decision.has_turn and decision.has_fence)
  returning
    stored.token, stored.until_us, stored.fence,
    case when not (select has_turn from decision) then pg_notify(
      'tenure_released',
      encode(stored.key, 'hex') || '=' || encode(stored.token, 'hex'))
    end
),

-- 4. Write the queue. Remove the other waiters that have expired, and the one that got the lock.

gone as (
  delete from tenure_queue waiter
  using request, lock, decision
  where waiter.key = KEY
    and (waiter.alive_us <= request.now_us and waiter.token is distinct from request.waiter_token
      or case
        when decision.has_turn then decision.has_fence and waiter.token = request.waiter_token
        else lock.is_free and waiter.token = (select token from first)
      end)
),

-- A request whose turn has not come keeps its place, or takes one unless the queue is full.
joined as (
  insert into tenure_queue -- key, token, came_us, alive_us, lease_us
  select KEY, request.waiter_token, own.came_us, request.now_us + request.lease_us, request.lease_us
  from request, lock, decision, own
  where request.waiter_token is not null
    and not decision.has_turn
    and (own.waits
      or request.max_waiters is null
      or own.waiters - lock.is_free::int < request.max_waiters)
  on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us
  returning 1
),

-- 5. If the lock was shared, remove the expired shares.

ended as (
  delete from tenure_holders holder
  using request, lock
  where LOCK_IS_SHARED and holder.key = KEY and holder.until_us <= request.now_us
)

-- 6. Reply.

select
  decision.has_turn,
  decision.has_fence,
  request.waiter_token is not null
    and not decision.has_turn
    and not exists (select from joined) as is_full,
  encode(coalesce(changed.token, case when not lock.is_free then lock.token end), 'hex') as token,
  coalesce(changed.until_us, lock.until_us) as until_us,
  coalesce(changed.fence, lock.fence) as fence,
  encode(case when lock.note_until_us > request.now_us then lock.note end, 'hex') as note,
  request.now_us,
  -- A grant or a hand-over makes the commit wait for the disk.
  case when changed.token is not null then DURABLE end
from request, lock, decision
left join changed on true
