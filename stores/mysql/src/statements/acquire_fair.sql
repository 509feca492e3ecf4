-- Acquires a fair lock, or else joins its queue. A free lock goes to this request if it is first,
-- and otherwise to the first waiter.
--
-- The transaction has set @now_us, and has locked the row in tenure_locks unless @joins is true.
-- Such an attempt can only join the queue.
--
-- {name}      the lock
-- {token}     the token of the new holder
-- {ttl}       its lease
-- {waiting}   the token under which the request waits. Null if it does not wait
-- {came}      when it began to wait, or @since if that is earlier
-- {fence}     for a grant with a fence, greatest(fence + 1, @now_us, the request's floor + 1).
--             Otherwise the old fence
-- {fence_ok}  false if a fence is needed, but @fence or the floor is over a day ahead of @now_us
--
-- README.md explains the other names in braces.

-- 1. Read the lock, the first waiter, and the place of this request.

select
  lock_row.token,
  lock_row.until_us > @now_us,                                                    -- @taken
  lock_row.fence,
  first_waiter.token,
  first_waiter.came_us,
  first_waiter.lease_us,
  own_place.came_us,                                                              -- @since
  (select count(*) from tenure_queue where name = {name} and alive_us > @now_us)  -- @waiters
into @token, @taken, @fence, @first, @first_came, @first_lease, @since, @waiters
from tenure_locks lock_row
left join {first} first_waiter on true
left join tenure_queue own_place
  on own_place.name = {name} and own_place.token = {waiting} and own_place.alive_us > @now_us
where lock_row.name = {name};

-- 2. Decide.

set @turn = not @joins and ifnull(
  if(@taken,
    -- Is this message repeated, or was the lock handed over to this request?
    @token in ({token}, {waiting}),
    -- Has nobody waited longer (rule S19)?
    @first is null
      or @first = {waiting}
      or ({waiting} is not null and {came} < @first_came)),
  false);

set @grants = @turn and {fence_ok};

-- 3. Grant the lock, or hand it over to the first waiter. A free lock stays free if the request has
--    its turn but can get no fence.

update tenure_locks
set
  fence = {fence},
  token = if(@grants, {token}, if(@turn, '', @first)),
  until_us = if(@grants, @now_us + {ttl}, if(@turn, 0, @now_us + @first_lease))
where name = if(@joins, null, {name}) and (@grants or not @taken);

-- 4. Remove the expired waiters, and the one that got the lock.

delete from tenure_queue
where name = if(@joins, null, {name})
  and (alive_us <= @now_us
    or token = if(@turn, if({fence_ok}, {waiting}, null), if(@taken, null, @first)));

-- 5. If the lock was shared, remove the expired shares.

delete from tenure_holders
where name = if(left(@token, 1) = '*', if(@joins, null, {name}), null) and until_us <= @now_us;

-- 6. If the turn has not come, keep the place or take one unless the queue is full. Then reply.

{join}
{select}
