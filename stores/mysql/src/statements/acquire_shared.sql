-- Acquires a share of a lock, or else joins its queue.
--
-- The transaction has set @now_us, and has locked the row in tenure_locks unless @joins is true.
-- Such an attempt can only join the queue. `name = null` matches no row, and so locks none.
--
-- {name}     the lock
-- {token}    the token of the new holder
-- {ttl}      its lease in microseconds
-- {most}     its limit on the number of holders, or 4294967295 for none
-- {waiting}  the token under which the request waits. Null if it does not wait
-- {came}     when it began to wait, or @since if that is earlier
-- {earlier}  the tokens of its unanswered attempts
--
-- A request that needs a fence uses that of the other holders, if it is above the request's floor.
-- Otherwise it needs a new one.
--
-- {fence}         the old fence, or a new one: greatest(fence + 1, @now_us, floor + 1)
-- {fence_ok}      false if a new one is needed, but @fence or the floor is over a day ahead
-- {shared_token}  '*', followed by the fence of the holders if they have one
--
-- README.md explains the other names in braces.

-- 1. Read the lock, the first waiter, and the place of this request.

select
  lock_row.token,
  lock_row.fence,
  lock_row.until_us > @now_us and left(lock_row.token, 1) = '*',                  -- @shared
  lock_row.until_us > @now_us and left(lock_row.token, 1) <> '*',                 -- @alone
  first_waiter.token,
  first_waiter.came_us,
  first_waiter.lease_us,
  own_place.came_us,                                                              -- @since
  (select count(*) from tenure_queue where name = {name} and alive_us > @now_us)  -- @waiters
into @token, @fence, @shared, @alone, @first, @first_came, @first_lease, @since, @waiters
from tenure_locks lock_row
left join {first} first_waiter on true
left join tenure_queue own_place
  on own_place.name = {name} and own_place.token = {waiting} and own_place.alive_us > @now_us
where lock_row.name = {name};

-- 2. Unless @joins, remove the expired shares (all, if the lock is not shared) and those of
--    unanswered attempts. Count the rest.
--    @has_place: this message is repeated, or the request was admitted.

{remove_ended}

delete from tenure_holders
where name = if(@joins, null, {name}) and token in ({earlier});

select count(*), ifnull(min(most), {most}), ifnull(sum(token in ({token}, {waiting})), 0)
into @holders, @most, @has_place
from tenure_holders
where name = {name};

-- 3. Decide.

set @turn = not @joins and ifnull(
  if(@alone,
    -- Was the lock handed over to this request?
    @token = {waiting},
    -- Has it a share? Or is there room (rule S20), and has nobody waited longer (rule S19)?
    @has_place
      or (@holders < least(@most, {most})
        and (@first is null
          or @first = {waiting}
          or ({waiting} is not null and {came} < @first_came)))),
  false);

set @grants = @turn and {fence_ok};

-- The lock is free, but another request is first.
set @passes = not @turn and not @alone and @holders = 0;

-- 4. Write the share. It replaces one that the request already has.

delete from tenure_holders
where name = if(@grants, {name}, null) and token in ({token}, {waiting});

insert into tenure_holders (name, token, until_us, most)
select {name}, {token}, @now_us + {ttl}, {most}
from dual
where @grants;

-- 5. Remove the expired waiters, and the one that got the lock.

delete from tenure_queue
where name = if(@joins, null, {name})
  and (alive_us <= @now_us or token = if(@grants, {waiting}, if(@passes, @first, null)));

-- 6. Write the row of the lock. The order matters: {shared_token} reads the new `fence`.

update tenure_locks
set
  fence = if(@grants, {fence}, fence),
  token = case
    when @grants then {shared_token}
    when @passes then @first
    when @alone or @holders > 0 then token
    else ''
  end,
  until_us = case
    when @passes then @now_us + @first_lease
    when @alone and not @grants then until_us
    else {last_lease_end}
  end
where name = if(@joins, null, {name});

-- 7. If the turn has not come, keep the place or take one unless the queue is full. Then reply.

{join}
{select}
