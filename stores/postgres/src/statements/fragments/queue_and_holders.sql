-- Defines `queue` and `holders`. `most` and `number` count the holders only if HOLDERS_ARE_VALID.
-- A limit (`most`) of 4294967295 means none.

queue as materialized (
  select token, came_us, lease_us, most
  from tenure_queue
  where key = KEY
),

lowest as materialized (
  select min(most) most
  from tenure_holders
  where key = KEY and most < 4294967295 and HOLDERS_ARE_VALID
),

-- One row: the lowest limit of the holders, whether WAITING is one of them, and their number.
holders as materialized (
  select
    most,
    (select true from tenure_holders where key = KEY and token = WAITING) is not null has_waiter,
    (
      select count(*)
      from (
        select from tenure_holders
        where key = KEY and HOLDERS_ARE_VALID
        -- Stop above the highest limit that matters, so that many readers take no more time.
        limit coalesce(
          greatest(
            lowest.most,
            nullif(MOST, 4294967295),
            (select max(most) from queue where most < 4294967295)),
          1) + 1
      ) counted
    ) number
  from lowest
),
