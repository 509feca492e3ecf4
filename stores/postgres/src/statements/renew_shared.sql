-- Renews the lease of one holder of a shared lock.
--
-- An earlier statement of the transaction has locked the row in tenure_locks.
--
-- KEY  the lock. Null if its row could not be locked, and then nothing changes
-- OLD  the token of the holder
-- NEW  its new token, which may be the same
-- TTL  its lease
--
-- README.md explains the other words in capitals.

-- 1. Find the share. An expired one counts too, if it still exists and the lock is still shared.

with clock as materialized (select NOW as now_us),

lock as materialized (select * from tenure_locks where key = KEY),

-- A renewal counts from the write, so that a stalled one cannot shorten a later lease.
renewed as materialized (
  select holder.until_us, WRITE_TIME + TTL new_until_us
  from lock, tenure_holders holder
  where LOCK_IS_SHARED and holder.key = KEY and holder.token = OLD
),

-- 2. Write the share.

changed as (
  update tenure_holders holder
  set token = NEW, until_us = renewal.new_until_us
  from renewed renewal
  where holder.key = KEY and holder.token = OLD
),

-- 3. Write the end of the last lease to the row of the lock.

longer as (
  update tenure_locks stored
  set until_us = case
    when renewal.new_until_us >= stored.until_us then renewal.new_until_us
    when renewal.until_us < stored.until_us then stored.until_us
    -- This lease was the last to end, and now ends earlier. Only then are the others read.
    else greatest(
      renewal.new_until_us,
      (select max(until_us) from tenure_holders where key = KEY and token <> OLD))
  end
  from renewed renewal
  where stored.key = KEY
)

-- 4. Reply with the state before the change. `is_renewed` is null if the share is lost.

select
  STATE,
  (select DURABLE from renewed) as is_renewed
from clock, lock
