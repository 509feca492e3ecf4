-- Removes the shares of a request, and its place in the queue. release_shared.sql follows.
--
-- An earlier statement of the transaction has locked the row in tenure_locks.
--
-- KEY      the lock. Null if its row could not be locked, and then nothing changes
-- OWN      the tokens of the request that leaves
-- LEAVING  the token under which it has waited
--
-- README.md explains the other words in capitals.

-- 1. Read the lock, if it is shared.

with lock as materialized (
  select stored.until_us, NOW as now_us
  from tenure_locks stored
  where stored.key = KEY and STORED_IS_SHARED
),

-- 2. Remove the request and the expired waiters from the queue.

gone as (
  delete from tenure_queue
  where key = KEY and (token = LEAVING or alive_us <= (select NOW))
),

-- 3. Remove the shares of the request, including an unexpired one that it got while it waited.

removed as (
  delete from tenure_holders holder
  using lock
  where holder.key = KEY
    and holder.token = any (OWN || LEAVING)
    and (holder.token <> LEAVING or holder.until_us > lock.now_us)
  returning holder.token
),

-- 4. Remove the other expired shares, unless the whole lock has expired. With `between`, the
--    planner expects few rows, and uses the index.

ended as (
  delete from tenure_holders
  where key = KEY
    and token <> all (OWN)
    and until_us between 0 and (select now_us from lock where until_us > now_us)
)

-- 5. Reply with the position of the first token in OWN that had a share, or null.

select min(array_position(OWN, token)) as own_place
from removed
