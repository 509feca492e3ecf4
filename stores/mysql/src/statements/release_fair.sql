-- Releases a fair lock, or ends a wait for it.
--
-- The transaction has locked the row in tenure_locks, and set @now_us.
--
-- {name}     the lock
-- {own}      the tokens of the request that leaves
-- {leaving}  the token under which it has waited
--
-- README.md explains the other names in braces.

-- 1. The request and the expired waiters leave the queue. The next waiter of this client joins it.

delete from tenure_queue
where name = {name} and (alive_us <= @now_us or token = {leaving});

{join}

-- 2. Decide. @gives: the lock has a token of this request, or was handed over to it.

select
  lock_row.token in ({own}) or (lock_row.token = {leaving} and lock_row.until_us > @now_us),
  first_waiter.token,
  first_waiter.lease_us
into @gives, @first, @lease
from tenure_locks lock_row
left join {first} first_waiter on true
where lock_row.name = {name};

-- 3. Reply with the state before the release.

{select}

-- 4. If @gives, hand the lock over to the first waiter, or free it if nobody waits.

delete from tenure_queue
where name = {name} and token = if(@gives, @first, null);

update tenure_locks
set
  token = ifnull(@first, ''),
  until_us = if(@first is null, 0, @now_us + @lease)
where name = {name} and @gives;
