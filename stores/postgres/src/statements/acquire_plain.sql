-- Acquires a plain lock if it is free, and leaves its fence as it is. No row is locked in advance.
--
-- KEY  the lock
-- NEW  the token of the new holder
-- TTL  its lease
--
-- README.md explains the other words in capitals.

-- 1. Write the token.

with written as (
  insert into tenure_locks as existing (key, token, until_us)
  select KEY, NEW, NOW + TTL
  -- With this check, an attempt that finds the lock held only reads.
  where not exists (select from tenure_locks where key = KEY and until_us > NOW)
  on conflict (key, slot) do update set token = excluded.token, until_us = excluded.until_us
  -- This check runs with the row locked. In Read Committed it reads the latest version of the row,
  -- and so sees a grant that has committed since the statement began.
  -- https://www.postgresql.org/docs/15/transaction-iso.html#XACT-READ-COMMITTED
  where existing.until_us <= NOW
  returning DURABLE
)

-- 2. Reply with the state before the change, as replace_tokens.sql does.

select
  STATE,
  exists (select from written) as is_replaced,
  null as new_fence
from (select NOW as now_us) clock
left join tenure_locks lock on lock.key = KEY
