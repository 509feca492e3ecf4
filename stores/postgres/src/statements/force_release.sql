-- Releases an exclusive or a shared lock by force.
--
-- An earlier statement of the transaction has locked the row in tenure_locks.
--
-- KEY   the lock
-- NOTE  the label of the caller, followed by '.'
-- ONLY  the only token to remove. Null to remove all holders
--
-- README.md explains the other words in capitals.

-- 1. Read the lock, if it is held.

with clock as materialized (select NOW as now_us),

lock as materialized (
  select stored.*, STORED_IS_SHARED is_shared
  from clock, tenure_locks stored
  where stored.key = KEY and stored.until_us > clock.now_us
),

-- 2. Remove the shares.

removed as (
  delete from tenure_holders holder
  using lock
  where is_shared and holder.key = KEY and (ONLY is null or holder.token = ONLY)
  returning holder.token
),

-- A token that loses the lock, and the end of the last share that remains (null if none does).
found as materialized (
  select
    case when is_shared then (select token from removed limit 1) else lock.token end token,
    (
      select max(until_us)
      from tenure_holders
      where is_shared and key = KEY and token <> ONLY
    ) others_until_us
  from lock
  where is_shared or ONLY is null or lock.token = ONLY
),

-- 3. Free the lock unless shares remain, and notify the clients.

changed as (
  update tenure_locks stored
  set
    token = case when others_until_us is not null then stored.token end,
    until_us = coalesce(others_until_us, 0),
    -- The note says who has removed which token. '*' stands for all shares.
    note = NOTE || case when is_shared and ONLY is null then '*' else found.token end,
    -- It lasts as long as the lock would have, from a minute to 30 days.
    note_until_us = clock.now_us
      + least(greatest(stored.until_us - clock.now_us, 60000000), 2592000000000)
  from clock, lock, found
  where stored.key = KEY and found.token is not null
  returning pg_notify('tenure', '!' || encode(stored.key, 'hex'))
)

-- 4. Reply with a removed token, or with no row. The client does not read the second column.

select encode(token, 'hex'), (select count(*) from changed)
from found
where token is not null
