-- Does the work of release_shared.sql for several requests of one client, and admits waiters.
--
-- The transaction has locked the row in tenure_locks, and set @now_us.
--
-- {name}     the lock
-- {own}      the tokens of all requests that leave
-- {leaving}  the tokens under which they have waited
-- {of_head}  the tokens of both kinds that belong to the first request
-- {selects}  a {select} for each request, which says whether it has a share
-- {admit}    admit.sql, with the condition `true`
--
-- README.md explains the other names in braces.

-- 1. Reply with the state before the releases.

{selects}

-- 2. The requests and the expired waiters leave the queue. The next waiter of this client joins it.

delete from tenure_queue
where name = {name} and (alive_us <= @now_us or token in ({leaving}));

{join}

-- 3. Read the lock and the first waiter.

select
  lock_row.token,
  lock_row.until_us > @now_us,          -- @taken
  left(lock_row.token, 1) = '*',        -- @shared
  first_waiter.token,
  first_waiter.lease_us,
  ifnull(first_waiter.most > 1, false)  -- @first_shares
into @token, @taken, @shared, @first, @first_lease, @first_shares
from tenure_locks lock_row
left join {first} first_waiter on true
where lock_row.name = {name};

-- 4. Count and remove the requests' shares, including unexpired ones that they got while waiting.
--
--    @stays: one after the other, the first release would admit a waiter that can share the lock,
--    while later ones still hold it. So the lock stays shared, and does not go to one waiter alone.

select
  count(*),
  @first_shares and ifnull(sum(until_us > @now_us and token not in ({of_head})), 0)
into @leaving, @stays
from tenure_holders
where name = if(@shared, {name}, null)
  and token in ({own}, {leaving})
  and (token not in ({leaving}) or until_us > @now_us);

delete from tenure_holders
where name = if(@shared, {name}, null)
  and token in ({own}, {leaving})
  and (token not in ({leaving}) or until_us > @now_us);

-- If @taken, also remove the expired shares.
{remove_ended}

-- 5. Unless @stays, the lock passes on if its last share is gone, or if it was handed over to one
--    of the requests.

select if(@shared, ifnull(max(until_us), 0), 0)
into @last
from tenure_holders
where name = {name};

set @passes = not @stays and if(@shared,
  @last = 0 and (@taken or @leaving > 0),
  @taken and @token in ({leaving}));

-- 6. If it passes on, the first waiter gets it, or it is free if nobody waits. If @stays, the row
--    keeps its expiry, so that step 7 finds the lock held.

delete from tenure_queue
where name = {name} and token = if(@passes, @first, null);

update tenure_locks
set
  token = if(@passes, ifnull(@first, ''), token),
  until_us = if(@passes, ifnull(@now_us + @first_lease, 0), @last)
where name = if(@passes or @shared and not @stays, {name}, null);

-- 7. Admit the waiters that can share the lock.

{admit}
