-- Like acquire_plain.sql, and also issues a fence.
--
-- FLOOR  the new fence must be above this

with written as (
  -- A new fence is above the last one and the floor, and not below the clock (rule S14). None is
  -- issued if the last one or the floor is more than a day ahead of the clock.
  insert into tenure_locks as existing (key, token, until_us, fence)
  select KEY, NEW, NOW + TTL, greatest(NOW, FLOOR + 1)
  where FLOOR <= NOW + DAY
    and not exists (select from tenure_locks where key = KEY and until_us > NOW)
  on conflict (key, slot) do update
  set token = excluded.token, until_us = excluded.until_us,
    fence = greatest(existing.fence + 1, excluded.fence)
  where existing.fence <= NOW + DAY and existing.until_us <= NOW
  returning fence, DURABLE
)

select
  STATE,
  exists (select from written) as is_replaced,
  (select fence from written) as new_fence
from (select NOW as now_us) clock
left join tenure_locks lock on lock.key = KEY
