-- Grants a shared lock to the next waiters that can share it, up to 100 at once.
--
-- The transaction has locked the row in tenure_locks.
--
-- {name}       the lock
-- {condition}  whether to admit anyone: `true`, or @grants of the preceding acquire_shared.sql
--
-- README.md explains the other names in braces.

-- 1. Check that the lock is held and shared. If so, remove the expired shares. Count the rest.

set @now_us = {now}, @last = null;

set @shared = {condition} and (
  select until_us > @now_us and left(token, 1) = '*'
  from tenure_locks
  where name = {name}
);

{remove_ended}

select count(*), min(most)
into @holders, @most
from tenure_holders
where name = {name};

-- 2. Find the last waiter for which there is room (rule S20). If there is none, @last stays null.

select came_us, token
into @last_came, @last
from (
  select
    waiter.came_us,
    waiter.token,
    -- The lowest limit up to this waiter. An exclusive one has 1, and so stops all behind it.
    min(waiter.most) over earlier lowest,
    -- How many new shares the waiters before it take. In rare cases one already has a share.
    count(*) over earlier - count(holder.token) over earlier - (holder.token is null) before_it
  from (
    select *
    from tenure_queue
    where name = if(@shared, {name}, null) and alive_us > @now_us
    order by came_us, token
    limit 100
  ) waiter
  left join tenure_holders holder on holder.name = waiter.name and holder.token = waiter.token
  window earlier as (order by waiter.came_us, waiter.token)
) waiter
where @holders + before_it < least(ifnull(@most, lowest), lowest)
order by came_us desc, token desc
limit 1;

-- 3. Each waiter up to that one gets a share with its waiter lease, and leaves the queue.

insert into tenure_holders (name, token, until_us, most)
select name, token, @now_us + lease_us, most
from tenure_queue
where name = if(@last is null, null, {name})
  and alive_us > @now_us
  and (came_us, token) <= (@last_came, @last)
on duplicate key update until_us = values(until_us);

delete from tenure_queue
where name = if(@last is null, null, {name})
  and alive_us > @now_us
  and (came_us, token) <= (@last_came, @last);

-- 4. The lock ends with its last lease.

update tenure_locks
set until_us = {last_lease_end}
where name = if(@shared, {name}, null);
