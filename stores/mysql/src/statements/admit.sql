-- Grants a shared lock to the next waiters that can share it, up to 100 at once.
--
-- The transaction has locked the row in tenure_locks, if it existed. That keeps the holders as they
-- are, but a request can still join the queue at any place (@joins in acquire_shared.sql).
--
-- {name}       the lock
-- {condition}  whether to admit anyone: `true`, or @grants of the preceding acquire_shared.sql
--
-- README.md explains the other names in braces.

-- 1. Check that the lock is held and shared. If so, remove the expired shares. Count the rest.
--
--    If the row was missing at the start of the transaction, it is not locked yet. A subquery in
--    `set` locks what it reads, so do not turn this one into `select .. into`.

set @now_us = {now};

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

-- 2. Each waiter for which there is room gets a share with its waiter lease (rule S20). One
--    statement counts and inserts, because a second one could find more waiters.

insert into tenure_holders (name, token, until_us, most)
select {name}, token, @now_us + lease_us, most
from (
  select
    waiter.token,
    waiter.lease_us,
    waiter.most,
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
-- After @stays in release_shared_batch.sql there may be no holder, and the first waiter may have
-- changed. An exclusive one cannot use a share, so step 4 frees the lock for it.
where lowest > 1 and @holders + before_it < least(ifnull(@most, lowest), lowest)
on duplicate key update until_us = values(until_us);

set @admitted = row_count();

-- 3. The waiters whose shares were just written leave the queue.

delete from tenure_queue
where name = if(@admitted > 0, {name}, null)
  and @now_us + lease_us = (
    select until_us
    from tenure_holders holder
    where holder.name = {name} and holder.token = tenure_queue.token
  );

-- 4. The lock ends with its last lease.

update tenure_locks
set until_us = {last_lease_end}
where name = if(@shared, {name}, null);
