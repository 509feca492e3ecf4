-- The messages that Tenure sends to MySQL and MariaDB for leases. A test generates this file from src/.
-- Those without indentation come from src/statements/, where each step has a comment.
--
-- Most messages here have one command, with a lease of 30 s. A batch joins the statements of several. In a cluster with several
-- writers, an update of note_until_us follows each change. Words in capitals stand for values:
--
--   NOW               timestampdiff(microsecond,'1970-01-01',utc_timestamp(6))
--   KEY               the key of the lock
--   TOKEN, NEW        the token of the request, and the one that replaces it
--   WAITING           the token under which the request waits
--   OTHER             the token of a second request. It waits as OTHER_WAITING
--   NOTE              who releases a lock by force
--   COOLING           the token that keeps a released lock taken until its minimum hold time ends
--
-- The statements of a message talk through these session variables:
--
--   @now_us           the time of the command, read after its row was locked
--   @locked           the transaction has locked the rows of all its renewals: none was missing
--   @joins, @joinsN   the attempt only joins the queue, so it does not lock the row. N is its position in the batch
--   @token, @fence    what the row of the lock had
--   @taken            the lock is held. @shared: by several requests. @alone: by one
--   @first            the token of the first waiter. @first_came: when it came. @first_lease, @lease: its lease
--   @since, @waiters  when this request joined the queue, and the number of waiters
--   @holders, @most   the number of holders of a shared lock, and their lowest limit
--   @oldest           the earliest end of their leases
--   @has_place        this request has a share already
--   @turn, @grants    it is the turn of this request, and it gets the lock
--   @passes, @gives   the lock goes to the first waiter
--   @leaving          the number of shares that a release removes. @was_held: one of them was that of a holder
--   @removed          one of the tokens that a forced release removes
--   @first_shares     the first waiter can share the lock. @stays: so several releases do not hand it over, but leave it shared
--   @last             in a release, the end of the last lease
--   @admitted         above 0 if an admission has written a share

-- Acquire a plain lock
insert into tenure_locks (name, token, until_us, fence) values (KEY, TOKEN, NOW + 30000000, 0) on duplicate key update
  token = if(until_us <= NOW and values(token) <> '' and (values(fence) = 0 or fence <= NOW + 86400000000), values(token), token),
  fence = if(token = values(token) and values(fence) > 0, greatest(fence + 1, values(fence)), fence),
  until_us = if(token = values(token), greatest(until_us, values(until_us)), until_us);
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > NOW, lock_row.note, null) as note,
      NOW as now_us, 0 as is_own, 0 as is_turn, 0 as is_full, 0 as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);

-- Acquire it with a fence
insert into tenure_locks (name, token, until_us, fence) values (KEY, if(0 <= NOW + 86400000000, TOKEN, ''), if(0 <= NOW + 86400000000, NOW + 30000000, 0), if(0 <= NOW + 86400000000, greatest(NOW, 0 + 1), 0)) on duplicate key update
  token = if(until_us <= NOW and values(token) <> '' and (values(fence) = 0 or fence <= NOW + 86400000000), values(token), token),
  fence = if(token = values(token) and values(fence) > 0, greatest(fence + 1, values(fence)), fence),
  until_us = if(token = values(token), greatest(until_us, values(until_us)), until_us);
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > NOW, lock_row.note, null) as note,
      NOW as now_us, 0 as is_own, 0 as is_turn, 0 as is_full, 0 as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);

-- Renew an exclusive lock
start transaction;
select count(*) = 1 into @locked from tenure_locks force index (primary) where name in (KEY) for update;
update tenure_locks set until_us = NOW + 30000000 where name in (KEY) and token in (TOKEN);
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > NOW, lock_row.note, null) as note,
      NOW as now_us, 0 as is_own, 0 as is_turn, 0 as is_full, 0 as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
commit;

-- Replace its token
start transaction;
select count(*) = 1 into @locked from tenure_locks force index (primary) where name in (KEY) for update;
update tenure_locks set token = NEW, until_us = NOW + 30000000 where name = KEY and token = TOKEN;
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > NOW, lock_row.note, null) as note,
      NOW as now_us, 0 as is_own, 0 as is_turn, 0 as is_full, 0 as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
commit;

-- Read it
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > NOW, lock_row.note, null) as note,
      NOW as now_us, 0 as is_own, 0 as is_turn, 0 as is_full, 0 as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);

-- Release a plain lock
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > NOW, lock_row.note, null) as note,
      NOW as now_us, 0 as is_own, 0 as is_turn, 0 as is_full, 0 as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
update tenure_locks set token = '', until_us = 0 where name in (KEY) and token in (TOKEN);

-- Release it before its minimum hold time
start transaction;
insert into tenure_locks (name) values (KEY) on duplicate key update fence = fence;
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > NOW, lock_row.note, null) as note,
      NOW as now_us, 0 as is_own, 0 as is_turn, 0 as is_full, 0 as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
update tenure_locks set token = if(token in (TOKEN), COOLING, ''), until_us = if(token = '', 0, NOW + 30000000)
              where name = KEY and token in (TOKEN);
commit;

-- Acquire a fair lock with a fence
start transaction;
select ifnull((select token not in (TOKEN,WAITING)
        and not exists (select 1 from tenure_queue where name = KEY and alive_us <= NOW)
        and not exists (select 1 from tenure_holders where name = KEY and until_us <= NOW)
        and not exists (select 1 from tenure_holders where name = KEY and token in (TOKEN,WAITING))
        and (left(token, 1) <> '*' or true)
      from tenure_locks where name = KEY and until_us > NOW), false) into @joins0;
insert into tenure_locks (name) select KEY from dual where not @joins0 on duplicate key update fence = fence;
set @now_us = NOW, @joins = @joins0;
select
lock_row.token,
lock_row.until_us > @now_us,
lock_row.fence,
first_waiter.token,
first_waiter.came_us,
first_waiter.lease_us,
own_place.came_us,
(select count(*) from tenure_queue where name = KEY and alive_us > @now_us)
into @token, @taken, @fence, @first, @first_came, @first_lease, @since, @waiters
from tenure_locks lock_row
left join (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter on true
left join tenure_queue own_place
on own_place.name = KEY and own_place.token = WAITING and own_place.alive_us > @now_us
where lock_row.name = KEY;
set @turn = not @joins and ifnull(
if(@taken,
@token in (TOKEN, WAITING),
@first is null
or @first = WAITING
or (WAITING is not null and least(ifnull(@since, @now_us), @now_us - 0) < @first_came)),
false);
set @grants = @turn and greatest(@fence, 0) <= @now_us + 86400000000;
update tenure_locks
set
fence = if(@grants, greatest(fence + 1, @now_us, 0 + 1), fence),
token = if(@grants, TOKEN, if(@turn, '', @first)),
until_us = if(@grants, @now_us + 30000000, if(@turn, 0, @now_us + @first_lease))
where name = if(@joins, null, KEY) and (@grants or not @taken);
delete from tenure_queue
where name = if(@joins, null, KEY)
and (alive_us <= @now_us
or token = if(@turn, if(greatest(@fence, 0) <= @now_us + 86400000000, WAITING, null), if(@taken, null, @first)));
delete from tenure_holders
where name = if(left(@token, 1) = '*', if(@joins, null, KEY), null) and until_us <= @now_us;
insert into tenure_queue (name, token, came_us, alive_us, lease_us, most)
  select KEY, WAITING, @now_us - 0, @now_us + 30000000, 30000000, 1 from dual where not @turn and not false
  on duplicate key update came_us = least(came_us, @now_us - 0), alive_us = @now_us + 30000000;
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > @now_us, lock_row.note, null) as note,
      @now_us as now_us, @grants as is_own, @turn as is_turn, false as is_full, 0 as admits, (select waiter.token from tenure_queue own_place join tenure_queue waiter on waiter.name = KEY and (waiter.came_us, waiter.token) < (own_place.came_us, own_place.token)
      where own_place.name = KEY and own_place.token = WAITING and waiter.alive_us > @now_us
      order by waiter.came_us desc, waiter.token desc limit 1 offset 0) as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
commit;

-- Release a fair lock
start transaction;
insert into tenure_locks (name) values (KEY) on duplicate key update fence = fence;
set @now_us = NOW, @joins = false;
delete from tenure_queue
where name = KEY and (alive_us <= @now_us or token = WAITING);
select
lock_row.token in (TOKEN) or (lock_row.token = WAITING and lock_row.until_us > @now_us),
first_waiter.token,
first_waiter.lease_us
into @gives, @first, @lease
from tenure_locks lock_row
left join (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter on true
where lock_row.name = KEY;
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > @now_us, lock_row.note, null) as note,
      @now_us as now_us, 0 as is_own, 0 as is_turn, 0 as is_full, left(lock_row.token, 1) = '*' and lock_row.until_us > @now_us as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
delete from tenure_queue
where name = KEY and token = if(@gives, @first, null);
update tenure_locks
set
token = ifnull(@first, ''),
until_us = if(@first is null, 0, @now_us + @lease)
where name = KEY and @gives;
commit;

-- Acquire one of three permits with a fence
start transaction;
select ifnull((select token not in (TOKEN,WAITING)
        and not exists (select 1 from tenure_queue where name = KEY and alive_us <= NOW)
        and not exists (select 1 from tenure_holders where name = KEY and until_us <= NOW)
        and not exists (select 1 from tenure_holders where name = KEY and token in (TOKEN,WAITING))
        and (left(token, 1) <> '*' or (select min(came_us) from tenure_queue where name = KEY) < least(NOW - 0,
          ifnull((select came_us from tenure_queue where name = KEY and token = WAITING), NOW)))
      from tenure_locks where name = KEY and until_us > NOW), false) into @joins0;
insert into tenure_locks (name) select KEY from dual where not @joins0 on duplicate key update fence = fence;
set @now_us = NOW, @joins = @joins0;
select
lock_row.token,
lock_row.fence,
lock_row.until_us > @now_us and left(lock_row.token, 1) = '*',
lock_row.until_us > @now_us and left(lock_row.token, 1) <> '*',
first_waiter.token,
first_waiter.came_us,
first_waiter.lease_us,
own_place.came_us,
(select count(*) from tenure_queue where name = KEY and alive_us > @now_us)
into @token, @fence, @shared, @alone, @first, @first_came, @first_lease, @since, @waiters
from tenure_locks lock_row
left join (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter on true
left join tenure_queue own_place
on own_place.name = KEY and own_place.token = WAITING and own_place.alive_us > @now_us
where lock_row.name = KEY;
select min(until_us) into @oldest from tenure_holders where name = KEY;
delete from tenure_holders where name = if(@oldest <= if(@joins, 0, if(@shared, @now_us, 9223372036854775807)), KEY, null) and until_us <= if(@joins, 0, if(@shared, @now_us, 9223372036854775807));
delete from tenure_holders
where name = if(@joins, null, KEY) and token in (null);
select count(*), ifnull(min(most), 3), ifnull(sum(token in (TOKEN, WAITING)), 0)
into @holders, @most, @has_place
from tenure_holders
where name = KEY;
set @turn = not @joins and ifnull(
if(@alone,
@token = WAITING,
@has_place
or (@holders < least(@most, 3)
and (@first is null
or @first = WAITING
or (WAITING is not null and least(ifnull(@since, @now_us), @now_us - 0) < @first_came)))),
false);
set @grants = @turn and ((@holders > 0 and length(@token) > 1 and @fence > 0) or greatest(@fence, 0) <= @now_us + 86400000000);
set @passes = not @turn and not @alone and @holders = 0;
delete from tenure_holders
where name = if(@grants, KEY, null) and token in (TOKEN, WAITING);
insert into tenure_holders (name, token, until_us, most)
select KEY, TOKEN, @now_us + 30000000, 3
from dual
where @grants;
delete from tenure_queue
where name = if(@joins, null, KEY)
and (alive_us <= @now_us or token = if(@grants, WAITING, if(@passes, @first, null)));
update tenure_locks
set
fence = if(@grants, if((@holders > 0 and length(@token) > 1 and @fence > 0), fence, greatest(fence + 1, @now_us, 0 + 1)), fence),
token = case
when @grants then concat('*', fence)
when @passes then @first
when @alone or @holders > 0 then token
else ''
end,
until_us = case
when @passes then @now_us + @first_lease
when @alone and not @grants then until_us
else ifnull((select max(until_us) from tenure_holders where name = KEY), 0)
end
where name = if(@joins, null, KEY);
insert into tenure_queue (name, token, came_us, alive_us, lease_us, most)
  select KEY, WAITING, @now_us - 0, @now_us + 30000000, 30000000, 3 from dual where not @turn and not false
  on duplicate key update came_us = least(came_us, @now_us - 0), alive_us = @now_us + 30000000;
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > @now_us, lock_row.note, null) as note,
      @now_us as now_us, @grants as is_own, @turn as is_turn, false as is_full, @grants and ifnull((select most > 1 from (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter), false) as admits, (select waiter.token from tenure_queue own_place join tenure_queue waiter on waiter.name = KEY and (waiter.came_us, waiter.token) < (own_place.came_us, own_place.token)
      where own_place.name = KEY and own_place.token = WAITING and waiter.alive_us > @now_us
      order by waiter.came_us desc, waiter.token desc limit 1 offset 2) as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
commit;

-- Renew a permit
start transaction;
select count(*) = 1 into @locked from tenure_locks force index (primary) where name in (KEY) for update;
set @now_us = NOW, @joins = false;
update tenure_holders set until_us = NOW + 30000000 where (name = KEY and token = TOKEN) and (select left(lock_row.token, 1) = '*' from tenure_locks lock_row where lock_row.name = tenure_holders.name);
update tenure_locks set until_us = greatest(if(@locked, 0, until_us), case name when KEY then ifnull((select max(until_us) from tenure_holders where name = KEY), 0) end) where name in (KEY) and left(token, 1) = '*';
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > NOW, lock_row.note, null) as note,
      NOW as now_us, left(lock_row.token, 1) = '*' and exists (select 1 from tenure_holders holder where holder.name = lock_row.name and holder.token in (TOKEN)) as is_own, 0 as is_turn, 0 as is_full, 0 as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
commit;

-- Release a permit
start transaction;
insert into tenure_locks (name) values (KEY) on duplicate key update fence = fence;
set @now_us = NOW, @joins = false;
delete from tenure_queue
where name = KEY and (alive_us <= @now_us or token = WAITING);
select
lock_row.token,
lock_row.until_us > @now_us,
left(lock_row.token, 1) = '*',
first_waiter.token,
first_waiter.lease_us
into @token, @taken, @shared, @first, @first_lease
from tenure_locks lock_row
left join (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter on true
where lock_row.name = KEY;
select count(*), ifnull(sum(token in (TOKEN)), 0)
into @leaving, @was_held
from tenure_holders
where name = if(@shared, KEY, null)
and token in (TOKEN, WAITING)
and (token <> WAITING or until_us > @now_us);
delete from tenure_holders
where name = if(@shared, KEY, null)
and token in (TOKEN, WAITING)
and (token <> WAITING or until_us > @now_us);
select min(until_us) into @oldest from tenure_holders where name = KEY;
delete from tenure_holders where name = if(@oldest <= if(@taken, @now_us, 0), KEY, null) and until_us <= if(@taken, @now_us, 0);
select if(@shared, ifnull(max(until_us), 0), 0)
into @last
from tenure_holders
where name = KEY;
set @passes = if(@shared,
@last = 0 and (@taken or @leaving > 0),
@taken and @token = WAITING);
delete from tenure_queue
where name = KEY and token = if(@passes, @first, null);
update tenure_locks
set
token = if(@passes, ifnull(@first, ''), token),
until_us = if(@passes, ifnull(@now_us + @first_lease, 0), @last)
where name = if(@passes or @shared, KEY, null);
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > @now_us, lock_row.note, null) as note,
      @now_us as now_us, @was_held as is_own, 0 as is_turn, 0 as is_full, @last > @now_us and ifnull((select most > 1 from (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter), false) as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
commit;

-- Try to acquire two permits. The second insert checks the limit too
start transaction;
insert into tenure_locks (name) values (KEY) on duplicate key update fence = fence;
set @now_us = NOW, @joins = false;
select
lock_row.token,
lock_row.fence,
lock_row.until_us > @now_us and left(lock_row.token, 1) = '*',
lock_row.until_us > @now_us and left(lock_row.token, 1) <> '*',
first_waiter.token,
first_waiter.came_us,
first_waiter.lease_us,
own_place.came_us,
(select count(*) from tenure_queue where name = KEY and alive_us > @now_us)
into @token, @fence, @shared, @alone, @first, @first_came, @first_lease, @since, @waiters
from tenure_locks lock_row
left join (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter on true
left join tenure_queue own_place
on own_place.name = KEY and own_place.token = null and own_place.alive_us > @now_us
where lock_row.name = KEY;
select min(until_us) into @oldest from tenure_holders where name = KEY;
delete from tenure_holders where name = if(@oldest <= if(@joins, 0, if(@shared, @now_us, 9223372036854775807)), KEY, null) and until_us <= if(@joins, 0, if(@shared, @now_us, 9223372036854775807));
delete from tenure_holders
where name = if(@joins, null, KEY) and token in (null);
select count(*), ifnull(min(most), 3), ifnull(sum(token in (TOKEN, null)), 0)
into @holders, @most, @has_place
from tenure_holders
where name = KEY;
set @turn = not @joins and ifnull(
if(@alone,
@token = null,
@has_place
or (@holders < least(@most, 3)
and (@first is null
or @first = null
or (null is not null and least(ifnull(@since, @now_us), @now_us - 0) < @first_came)))),
false);
set @grants = @turn and true;
set @passes = not @turn and not @alone and @holders = 0;
delete from tenure_holders
where name = if(@grants, KEY, null) and token in (TOKEN, null);
insert into tenure_holders (name, token, until_us, most)
select KEY, TOKEN, @now_us + 30000000, 3
from dual
where @grants;
delete from tenure_queue
where name = if(@joins, null, KEY)
and (alive_us <= @now_us or token = if(@grants, null, if(@passes, @first, null)));
update tenure_locks
set
fence = if(@grants, fence, fence),
token = case
when @grants then if(@holders > 0, token, '*')
when @passes then @first
when @alone or @holders > 0 then token
else ''
end,
until_us = case
when @passes then @now_us + @first_lease
when @alone and not @grants then until_us
else ifnull((select max(until_us) from tenure_holders where name = KEY), 0)
end
where name = if(@joins, null, KEY);
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > @now_us, lock_row.note, null) as note,
      @now_us as now_us, @grants as is_own, @turn as is_turn, false as is_full, @grants and ifnull((select most > 1 from (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter), false) as admits, (select waiter.token from tenure_queue own_place join tenure_queue waiter on waiter.name = KEY and (waiter.came_us, waiter.token) < (own_place.came_us, own_place.token)
      where own_place.name = KEY and own_place.token = null and waiter.alive_us > @now_us
      order by waiter.came_us desc, waiter.token desc limit 1 offset 2) as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
set @holders = @holders + 1;
insert into tenure_holders (name, token, until_us, most) select KEY, OTHER, @now_us + 30000000, 3 from dual
  where @grants and @first is null and @holders < least(@most, 3) on duplicate key update until_us = @now_us + 30000000;
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > @now_us, lock_row.note, null) as note,
      @now_us as now_us, left(lock_row.token, 1) = '*' and exists (select 1 from tenure_holders holder where holder.name = lock_row.name and holder.token in (OTHER)) as is_own, @turn and not @grants as is_turn, 0 as is_full, 0 as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
commit;

-- Release two permits
start transaction;
insert into tenure_locks (name) values (KEY) on duplicate key update fence = fence;
set @now_us = NOW, @joins = false;
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > NOW, lock_row.note, null) as note,
      NOW as now_us, left(lock_row.token, 1) = '*' and exists (select 1 from tenure_holders holder where holder.name = lock_row.name
      and holder.token in (TOKEN)) as is_own, 0 as is_turn, 0 as is_full, 0 as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > NOW, lock_row.note, null) as note,
      NOW as now_us, left(lock_row.token, 1) = '*' and exists (select 1 from tenure_holders holder where holder.name = lock_row.name
      and holder.token in (OTHER) and (holder.until_us > @now_us or lock_row.until_us <= @now_us)) as is_own, 0 as is_turn, 0 as is_full, 0 as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
delete from tenure_queue
where name = KEY and (alive_us <= @now_us or token in (WAITING,OTHER_WAITING));
select
lock_row.token,
lock_row.until_us > @now_us,
left(lock_row.token, 1) = '*',
first_waiter.token,
first_waiter.lease_us,
ifnull(first_waiter.most > 1, false)
into @token, @taken, @shared, @first, @first_lease, @first_shares
from tenure_locks lock_row
left join (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter on true
where lock_row.name = KEY;
select
count(*),
@first_shares and ifnull(sum(until_us > @now_us and token not in (TOKEN,WAITING)), 0)
into @leaving, @stays
from tenure_holders
where name = if(@shared, KEY, null)
and token in (TOKEN,OTHER, WAITING,OTHER_WAITING)
and (token not in (WAITING,OTHER_WAITING) or until_us > @now_us);
delete from tenure_holders
where name = if(@shared, KEY, null)
and token in (TOKEN,OTHER, WAITING,OTHER_WAITING)
and (token not in (WAITING,OTHER_WAITING) or until_us > @now_us);
select min(until_us) into @oldest from tenure_holders where name = KEY;
delete from tenure_holders where name = if(@oldest <= if(@taken, @now_us, 0), KEY, null) and until_us <= if(@taken, @now_us, 0);
select if(@shared, ifnull(max(until_us), 0), 0)
into @last
from tenure_holders
where name = KEY;
set @passes = not @stays and if(@shared,
@last = 0 and (@taken or @leaving > 0),
@taken and @token in (WAITING,OTHER_WAITING));
delete from tenure_queue
where name = KEY and token = if(@passes, @first, null);
update tenure_locks
set
token = if(@passes, ifnull(@first, ''), token),
until_us = if(@passes, ifnull(@now_us + @first_lease, 0), @last)
where name = if(@passes or @shared and not @stays, KEY, null);
set @now_us = NOW;
set @shared = true and (
select until_us > @now_us and left(token, 1) = '*'
from tenure_locks
where name = KEY
);
select min(until_us) into @oldest from tenure_holders where name = KEY;
delete from tenure_holders where name = if(@oldest <= if(@shared, @now_us, 0), KEY, null) and until_us <= if(@shared, @now_us, 0);
select count(*), min(most)
into @holders, @most
from tenure_holders
where name = KEY;
insert into tenure_holders (name, token, until_us, most)
select KEY, token, @now_us + lease_us, most
from (
select
waiter.token,
waiter.lease_us,
waiter.most,
min(waiter.most) over earlier lowest,
count(*) over earlier - count(holder.token) over earlier - (holder.token is null) before_it
from (
select *
from tenure_queue
where name = if(@shared, KEY, null) and alive_us > @now_us
order by came_us, token
limit 100
) waiter
left join tenure_holders holder on holder.name = waiter.name and holder.token = waiter.token
window earlier as (order by waiter.came_us, waiter.token)
) waiter
where lowest > 1 and @holders + before_it < least(ifnull(@most, lowest), lowest)
on duplicate key update until_us = values(until_us);
set @admitted = row_count();
delete from tenure_queue
where name = if(@admitted > 0, KEY, null)
and @now_us + lease_us = (
select until_us
from tenure_holders holder
where holder.name = KEY and holder.token = tenure_queue.token
);
update tenure_locks
set until_us = ifnull((select max(until_us) from tenure_holders where name = KEY), 0)
where name = if(@shared, KEY, null);
commit;

-- Renew a permit in a batch that creates missing rows
start transaction;
insert into tenure_locks (name) values (KEY) on duplicate key update fence = fence;
set @locked = true;
set @now_us = NOW, @joins = false;
update tenure_holders set until_us = NOW + 30000000 where (name = KEY and token = TOKEN) and (select left(lock_row.token, 1) = '*' from tenure_locks lock_row where lock_row.name = tenure_holders.name);
update tenure_locks set until_us = greatest(if(@locked, 0, until_us), case name when KEY then ifnull((select max(until_us) from tenure_holders where name = KEY), 0) end) where name in (KEY) and left(token, 1) = '*';
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > NOW, lock_row.note, null) as note,
      NOW as now_us, left(lock_row.token, 1) = '*' and exists (select 1 from tenure_holders holder where holder.name = lock_row.name and holder.token in (TOKEN)) as is_own, 0 as is_turn, 0 as is_full, 0 as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
insert into tenure_locks (name, token, until_us, fence) values (KEY, OTHER, NOW + 30000000, 0) on duplicate key update
  token = if(until_us <= NOW and values(token) <> '' and (values(fence) = 0 or fence <= NOW + 86400000000), values(token), token),
  fence = if(token = values(token) and values(fence) > 0, greatest(fence + 1, values(fence)), fence),
  until_us = if(token = values(token), greatest(until_us, values(until_us)), until_us);
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > NOW, lock_row.note, null) as note,
      NOW as now_us, 0 as is_own, 0 as is_turn, 0 as is_full, 0 as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
commit;

-- Keep a place in the queue
update tenure_queue set alive_us = NOW + lease_us where (name = KEY and token = WAITING) and alive_us > NOW;
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > NOW, lock_row.note, null) as note,
      NOW as now_us, exists (select 1 from tenure_queue where name = KEY and token = WAITING and alive_us > NOW) as is_own, 0 as is_turn, 0 as is_full, left(lock_row.token, 1) = '*' and exists (select 1 from tenure_holders holder where holder.name = lock_row.name and holder.token in (WAITING)) or exists (select 1 from tenure_queue waiter where waiter.name = lock_row.name and waiter.token in (WAITING) and waiter.most > 1
    and not exists (select 1 from tenure_queue earlier where earlier.name = waiter.name and earlier.alive_us > NOW
      and (earlier.came_us, earlier.token) < (waiter.came_us, waiter.token))
    and (select count(*) < least(min(holder.most), waiter.most) from tenure_holders holder where holder.name = waiter.name and holder.until_us > NOW)) as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);

-- Admit waiters, after the row is locked
set @now_us = NOW;
set @shared = true and (
select until_us > @now_us and left(token, 1) = '*'
from tenure_locks
where name = KEY
);
select min(until_us) into @oldest from tenure_holders where name = KEY;
delete from tenure_holders where name = if(@oldest <= if(@shared, @now_us, 0), KEY, null) and until_us <= if(@shared, @now_us, 0);
select count(*), min(most)
into @holders, @most
from tenure_holders
where name = KEY;
insert into tenure_holders (name, token, until_us, most)
select KEY, token, @now_us + lease_us, most
from (
select
waiter.token,
waiter.lease_us,
waiter.most,
min(waiter.most) over earlier lowest,
count(*) over earlier - count(holder.token) over earlier - (holder.token is null) before_it
from (
select *
from tenure_queue
where name = if(@shared, KEY, null) and alive_us > @now_us
order by came_us, token
limit 100
) waiter
left join tenure_holders holder on holder.name = waiter.name and holder.token = waiter.token
window earlier as (order by waiter.came_us, waiter.token)
) waiter
where lowest > 1 and @holders + before_it < least(ifnull(@most, lowest), lowest)
on duplicate key update until_us = values(until_us);
set @admitted = row_count();
delete from tenure_queue
where name = if(@admitted > 0, KEY, null)
and @now_us + lease_us = (
select until_us
from tenure_holders holder
where holder.name = KEY and holder.token = tenure_queue.token
);
update tenure_locks
set until_us = ifnull((select max(until_us) from tenure_holders where name = KEY), 0)
where name = if(@shared, KEY, null);

-- Retry a fair lock, with at most five waiters
start transaction;
insert into tenure_locks (name) values (KEY) on duplicate key update fence = fence;
set @now_us = NOW, @joins = false;
select
lock_row.token,
lock_row.until_us > @now_us,
lock_row.fence,
first_waiter.token,
first_waiter.came_us,
first_waiter.lease_us,
own_place.came_us,
(select count(*) from tenure_queue where name = KEY and alive_us > @now_us)
into @token, @taken, @fence, @first, @first_came, @first_lease, @since, @waiters
from tenure_locks lock_row
left join (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter on true
left join tenure_queue own_place
on own_place.name = KEY and own_place.token = WAITING and own_place.alive_us > @now_us
where lock_row.name = KEY;
set @turn = not @joins and ifnull(
if(@taken,
@token in (NEW, WAITING),
@first is null
or @first = WAITING
or (WAITING is not null and least(ifnull(@since, @now_us), @now_us - 0) < @first_came)),
false);
set @grants = @turn and true;
update tenure_locks
set
fence = fence,
token = if(@grants, NEW, if(@turn, '', @first)),
until_us = if(@grants, @now_us + 30000000, if(@turn, 0, @now_us + @first_lease))
where name = if(@joins, null, KEY) and (@grants or not @taken);
delete from tenure_queue
where name = if(@joins, null, KEY)
and (alive_us <= @now_us
or token = if(@turn, if(true, WAITING, null), if(@taken, null, @first)));
delete from tenure_holders
where name = if(left(@token, 1) = '*', if(@joins, null, KEY), null) and until_us <= @now_us;
insert into tenure_queue (name, token, came_us, alive_us, lease_us, most)
  select KEY, WAITING, @now_us - 0, @now_us + 30000000, 30000000, 1 from dual where not @turn and not (not @turn and @since is null and @waiters - (not @taken) >= 5)
  on duplicate key update came_us = least(came_us, @now_us - 0), alive_us = @now_us + 30000000;
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > @now_us, lock_row.note, null) as note,
      @now_us as now_us, @grants as is_own, @turn as is_turn, (not @turn and @since is null and @waiters - (not @taken) >= 5) as is_full, 0 as admits, (select waiter.token from tenure_queue own_place join tenure_queue waiter on waiter.name = KEY and (waiter.came_us, waiter.token) < (own_place.came_us, own_place.token)
      where own_place.name = KEY and own_place.token = WAITING and waiter.alive_us > @now_us
      order by waiter.came_us desc, waiter.token desc limit 1 offset 0) as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
commit;

-- Retry a permit, with at most five waiters
start transaction;
insert into tenure_locks (name) values (KEY) on duplicate key update fence = fence;
set @now_us = NOW, @joins = false;
select
lock_row.token,
lock_row.fence,
lock_row.until_us > @now_us and left(lock_row.token, 1) = '*',
lock_row.until_us > @now_us and left(lock_row.token, 1) <> '*',
first_waiter.token,
first_waiter.came_us,
first_waiter.lease_us,
own_place.came_us,
(select count(*) from tenure_queue where name = KEY and alive_us > @now_us)
into @token, @fence, @shared, @alone, @first, @first_came, @first_lease, @since, @waiters
from tenure_locks lock_row
left join (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter on true
left join tenure_queue own_place
on own_place.name = KEY and own_place.token = WAITING and own_place.alive_us > @now_us
where lock_row.name = KEY;
select min(until_us) into @oldest from tenure_holders where name = KEY;
delete from tenure_holders where name = if(@oldest <= if(@joins, 0, if(@shared, @now_us, 9223372036854775807)), KEY, null) and until_us <= if(@joins, 0, if(@shared, @now_us, 9223372036854775807));
delete from tenure_holders
where name = if(@joins, null, KEY) and token in (TOKEN);
select count(*), ifnull(min(most), 3), ifnull(sum(token in (NEW, WAITING)), 0)
into @holders, @most, @has_place
from tenure_holders
where name = KEY;
set @turn = not @joins and ifnull(
if(@alone,
@token = WAITING,
@has_place
or (@holders < least(@most, 3)
and (@first is null
or @first = WAITING
or (WAITING is not null and least(ifnull(@since, @now_us), @now_us - 0) < @first_came)))),
false);
set @grants = @turn and true;
set @passes = not @turn and not @alone and @holders = 0;
delete from tenure_holders
where name = if(@grants, KEY, null) and token in (NEW, WAITING);
insert into tenure_holders (name, token, until_us, most)
select KEY, NEW, @now_us + 30000000, 3
from dual
where @grants;
delete from tenure_queue
where name = if(@joins, null, KEY)
and (alive_us <= @now_us or token = if(@grants, WAITING, if(@passes, @first, null)));
update tenure_locks
set
fence = if(@grants, fence, fence),
token = case
when @grants then if(@holders > 0, token, '*')
when @passes then @first
when @alone or @holders > 0 then token
else ''
end,
until_us = case
when @passes then @now_us + @first_lease
when @alone and not @grants then until_us
else ifnull((select max(until_us) from tenure_holders where name = KEY), 0)
end
where name = if(@joins, null, KEY);
insert into tenure_queue (name, token, came_us, alive_us, lease_us, most)
  select KEY, WAITING, @now_us - 0, @now_us + 30000000, 30000000, 3 from dual where not @turn and not (not @turn and @since is null and @waiters - @passes >= 5)
  on duplicate key update came_us = least(came_us, @now_us - 0), alive_us = @now_us + 30000000;
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > @now_us, lock_row.note, null) as note,
      @now_us as now_us, @grants as is_own, @turn as is_turn, (not @turn and @since is null and @waiters - @passes >= 5) as is_full, @grants and ifnull((select most > 1 from (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter), false) as admits, (select waiter.token from tenure_queue own_place join tenure_queue waiter on waiter.name = KEY and (waiter.came_us, waiter.token) < (own_place.came_us, own_place.token)
      where own_place.name = KEY and own_place.token = WAITING and waiter.alive_us > @now_us
      order by waiter.came_us desc, waiter.token desc limit 1 offset 2) as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
commit;

-- Release a fair lock, and queue the next request
start transaction;
insert into tenure_locks (name) values (KEY) on duplicate key update fence = fence;
set @now_us = NOW, @joins = false;
delete from tenure_queue
where name = KEY and (alive_us <= @now_us or token = WAITING);
insert into tenure_queue (name, token, came_us, alive_us, lease_us, most)
  select KEY, OTHER_WAITING, @now_us - 0, @now_us + 30000000, 30000000, 1 from dual where true
  on duplicate key update came_us = least(came_us, @now_us - 0), alive_us = @now_us + 30000000;
select
lock_row.token in (TOKEN) or (lock_row.token = WAITING and lock_row.until_us > @now_us),
first_waiter.token,
first_waiter.lease_us
into @gives, @first, @lease
from tenure_locks lock_row
left join (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter on true
where lock_row.name = KEY;
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > @now_us, lock_row.note, null) as note,
      @now_us as now_us, 0 as is_own, 0 as is_turn, 0 as is_full, left(lock_row.token, 1) = '*' and lock_row.until_us > @now_us as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
delete from tenure_queue
where name = KEY and token = if(@gives, @first, null);
update tenure_locks
set
token = ifnull(@first, ''),
until_us = if(@first is null, 0, @now_us + @lease)
where name = KEY and @gives;
commit;

-- Release a permit, and queue the next request
start transaction;
insert into tenure_locks (name) values (KEY) on duplicate key update fence = fence;
set @now_us = NOW, @joins = false;
delete from tenure_queue
where name = KEY and (alive_us <= @now_us or token = WAITING);
insert into tenure_queue (name, token, came_us, alive_us, lease_us, most)
  select KEY, OTHER_WAITING, @now_us - 0, @now_us + 30000000, 30000000, 3 from dual where true
  on duplicate key update came_us = least(came_us, @now_us - 0), alive_us = @now_us + 30000000;
select
lock_row.token,
lock_row.until_us > @now_us,
left(lock_row.token, 1) = '*',
first_waiter.token,
first_waiter.lease_us
into @token, @taken, @shared, @first, @first_lease
from tenure_locks lock_row
left join (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter on true
where lock_row.name = KEY;
select count(*), ifnull(sum(token in (TOKEN)), 0)
into @leaving, @was_held
from tenure_holders
where name = if(@shared, KEY, null)
and token in (TOKEN, WAITING)
and (token <> WAITING or until_us > @now_us);
delete from tenure_holders
where name = if(@shared, KEY, null)
and token in (TOKEN, WAITING)
and (token <> WAITING or until_us > @now_us);
select min(until_us) into @oldest from tenure_holders where name = KEY;
delete from tenure_holders where name = if(@oldest <= if(@taken, @now_us, 0), KEY, null) and until_us <= if(@taken, @now_us, 0);
select if(@shared, ifnull(max(until_us), 0), 0)
into @last
from tenure_holders
where name = KEY;
set @passes = if(@shared,
@last = 0 and (@taken or @leaving > 0),
@taken and @token = WAITING);
delete from tenure_queue
where name = KEY and token = if(@passes, @first, null);
update tenure_locks
set
token = if(@passes, ifnull(@first, ''), token),
until_us = if(@passes, ifnull(@now_us + @first_lease, 0), @last)
where name = if(@passes or @shared, KEY, null);
select lock_row.name, lock_row.token, lock_row.until_us, lock_row.fence, if(lock_row.note_until_us > @now_us, lock_row.note, null) as note,
      @now_us as now_us, @was_held as is_own, 0 as is_turn, 0 as is_full, @last > @now_us and ifnull((select most > 1 from (select * from tenure_queue where name = KEY and alive_us > @now_us order by came_us, token limit 1) first_waiter), false) as admits, null as ahead
      from tenure_locks lock_row where lock_row.name in (KEY);
commit;

-- Release all shares by force
start transaction;
select count(*) = 1 into @locked from tenure_locks force index (primary) where name in (KEY) for update;
set @now_us = NOW, @removed = null;
set @shared = (
select until_us > @now_us and left(token, 1) = '*'
from tenure_locks
where name = KEY
);
select token
into @removed
from tenure_holders
where name = if(@shared, KEY, null) 
order by until_us desc
limit 1;
delete from tenure_holders
where name = if(@removed is null, null, KEY);
update tenure_locks
set
note = concat(NOTE, '*'),
note_until_us = @now_us + least(greatest(until_us - @now_us, 60000000), 2592000000000),
until_us = ifnull((select max(until_us) from tenure_holders where name = KEY), 0),
token = if(until_us = 0, '', token)
where name = if(@removed is null, null, KEY);
select @removed;
commit;

-- Release one share by force
start transaction;
select count(*) = 1 into @locked from tenure_locks force index (primary) where name in (KEY) for update;
set @now_us = NOW, @removed = null;
set @shared = (
select until_us > @now_us and left(token, 1) = '*'
from tenure_locks
where name = KEY
);
select token
into @removed
from tenure_holders
where name = if(@shared, KEY, null) and token = TOKEN
order by until_us desc
limit 1;
delete from tenure_holders
where name = if(@removed is null, null, KEY) and token = TOKEN;
update tenure_locks
set
note = concat(NOTE, @removed),
note_until_us = @now_us + least(greatest(until_us - @now_us, 60000000), 2592000000000),
until_us = ifnull((select max(until_us) from tenure_holders where name = KEY), 0),
token = if(until_us = 0, '', token)
where name = if(@removed is null, null, KEY);
select @removed;
commit;

-- Release all by force in a cluster
start transaction;
select count(*) = 1 into @locked from tenure_locks force index (primary) where name in (KEY) for update;
update tenure_locks force index (primary) set note_until_us = note_until_us ^ 1 where name in (KEY) and (true);
set @now_us = NOW, @removed = null;
set @shared = (
select until_us > @now_us and left(token, 1) = '*'
from tenure_locks
where name = KEY
);
select token
into @removed
from tenure_holders
where name = if(@shared, KEY, null) 
order by until_us desc
limit 1;
delete from tenure_holders
where name = if(@removed is null, null, KEY);
update tenure_locks
set
note = concat(NOTE, '*'),
note_until_us = @now_us + least(greatest(until_us - @now_us, 60000000), 2592000000000),
until_us = ifnull((select max(until_us) from tenure_holders where name = KEY), 0),
token = if(until_us = 0, '', token)
where name = if(@removed is null, null, KEY);
select @removed;
commit;
