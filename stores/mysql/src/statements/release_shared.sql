-- Releases a share of a lock, or ends a wait for one.
--
-- The transaction has locked the row in tenure_locks, and set @now_us.
--
-- {name}     the lock
-- {own}      the tokens of the request that leaves
-- {held}     those of them that count as holding the lock
-- {leaving}  the token under which it has waited
--
-- README.md explains the other names in braces.

-- 1. The request and the expired waiters leave the queue. The next waiter of this client joins it.

delete from tenure_queue
where name = {name} and (alive_us <= @now_us or token = {leaving});

{join}

-- 2. Read the lock and the first waiter.

select
  lock_row.token,
  lock_row.until_us > @now_us,    -- @taken
  left(lock_row.token, 1) = '*',  -- @shared
  first_waiter.token,
  first_waiter.lease_us
into @token, @taken, @shared, @first, @first_lease
from tenure_locks lock_row
left join {first} first_waiter on true
where lock_row.name = {name};

-- 3. Count and remove the request's shares, including an unexpired one that it got while it waited.

select count(*), ifnull(sum(token in ({held})), 0)
into @leaving, @was_held
from tenure_holders
where name = if(@shared, {name}, null)
  and token in ({own}, {leaving})
  and (token <> {leaving} or until_us > @now_us);

delete from tenure_holders
where name = if(@shared, {name}, null)
  and token in ({own}, {leaving})
  and (token <> {leaving} or until_us > @now_us);

-- If @taken, also remove the expired shares.
{remove_ended}

-- 4. The lock passes on if its last share is gone, or if it was handed over to this request.
--
--    Do not use a subquery for @last. If MariaDB interrupts it, the other shares seem to be gone.

select if(@shared, ifnull(max(until_us), 0), 0)
into @last
from tenure_holders
where name = {name};

set @passes = if(@shared,
  @last = 0 and (@taken or @leaving > 0),
  @taken and @token = {leaving});

-- 5. If it passes on, the first waiter gets it, or it is free if nobody waits. Otherwise a shared
--    lock ends with its last lease.

delete from tenure_queue
where name = {name} and token = if(@passes, @first, null);

update tenure_locks
set
  token = if(@passes, ifnull(@first, ''), token),
  until_us = if(@passes, ifnull(@now_us + @first_lease, 0), @last)
where name = if(@passes or @shared, {name}, null);

-- 6. Reply. If holders remain and the first waiter wants a share, the client then sends admit.sql.

{select}
