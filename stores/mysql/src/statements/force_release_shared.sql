-- Releases a shared lock by force, for all holders or for one. This is a whole transaction.
--
-- {begin}  starts the transaction, and locks the row in tenure_locks. In a cluster with several
--          writers it also changes the row, so that transactions on other nodes conflict
-- {name}   the lock
-- {note}   the label of the caller, followed by '.'
-- {only}   `and token = ..` for one holder, or nothing for all
-- {whose}  @removed for one holder, or '*' for all
--
-- README.md explains the other names in braces.

{begin}

-- 1. If the lock is held and shared, find a share to remove. If there is none, @removed stays null.
--
--    If the row was missing at {begin}, it is not locked yet. A subquery in `set` locks what it
--    reads, so do not turn this one into `select .. into`.

set @now_us = {now}, @removed = null;

set @shared = (
  select until_us > @now_us and left(token, 1) = '*'
  from tenure_locks
  where name = {name}
);

select token
into @removed
from tenure_holders
where name = if(@shared, {name}, null) {only}
order by until_us desc
limit 1;

-- 2. Remove the shares.

delete from tenure_holders
where name = if(@removed is null, null, {name}) {only};

-- 3. Free the lock unless shares remain. The order matters: `note_until_us` reads the old
--    `until_us`, and `token` reads the new one.

update tenure_locks
set
  note = concat({note}, {whose}),
  -- The note lasts as long as the lock would have, from a minute to 30 days.
  note_until_us = @now_us + least(greatest(until_us - @now_us, 60000000), 2592000000000),
  until_us = {last_lease_end},
  token = if(until_us = 0, '', token)
where name = if(@removed is null, null, {name});

-- 4. Reply with a removed token, or null.

select @removed;

commit
