-- Grants the lock to the next waiters that can share it, up to 100 at once. Defines `admitted` and
-- `woken`.
--
-- Needs `clock`, the queue in `waiting`, and the number of holders and their lowest limit in
-- `present`. That has no row if no request may join them.

admitted as materialized (
  select waiter.token, waiter.lease_us, waiter.most
  from present, (
    select
      waiter.*,
      -- The lowest limit up to this waiter. An exclusive one has 1, and so stops all behind it.
      min(waiter.most) over arrivals lowest,
      -- How many new shares the waiters before it take. In rare cases one already has a share.
      count(*) filter (where holder.token is null) over arrivals
        - (holder.token is null)::int as before
    from (select * from waiting order by came_us, token limit 100) waiter
    left join tenure_holders holder on holder.key = KEY and holder.token = waiter.token
    window arrivals as (order by waiter.came_us, waiter.token)
  ) waiter
  where present.number + waiter.before < least(present.most, waiter.lowest)
),

-- Each gets a share with its short lease, and its client gets a notification.
woken as (
  insert into tenure_holders (key, token, until_us, most)
  select KEY, token, clock.now_us + lease_us, most
  from clock, admitted
  on conflict (key, token) do update set until_us = excluded.until_us, most = excluded.most
  returning pg_notify('tenure_released', encode(key, 'hex') || '=' || encode(token, 'hex'))
),
