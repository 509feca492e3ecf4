-- The statements that Tenure sends to PostgreSQL for leases. A test generates this file from src/.
-- Those without indentation come from src/statements/, where each step has a comment.
--
-- Each message is one transaction: the settings, the row locks, the commands, and the end. A single plain command
-- needs no row locks. Forced releases and results leave out the end, so they wait for the disk.
-- Behind a pooler, the settings end with `set local search_path`.
-- A read is first executed with nulls, to wait for its tables. Words in capitals are parameters:
--
--   KEY, KEYS        the key of a lock, and the keys of a batch
--   TOKEN, NEW, OLD  the token to write, and the token that the key must have. Without OLD, the lock must be free
--   OWN, EARLIER     the tokens of the request, and those of its unanswered attempts
--   TTL, TTLS        the lease in microseconds
--   FLOOR, FLOORS    the new fence must be above this. Null for a lock without a fence
--   WAITING, LEAVING the token under which a request joins the queue, or leaves it
--   AGE, LEASE       for how long the request has waited, and for how long it keeps its place
--   MOST, WAITERS    the limits for holders (4294967295: none) and for waiters
--   PLACES           the position of each key in the setting tenure.locked, which has a 1 for each locked row
--   ALWAYS, WAITS    whether a row is needed even if its lock is held, and whether to wait for it, for at most MS
--   RELEASE(S)       whether the replacement is a release
--   ONLY, NOTE       the only token to remove by force, and who removes it
--   RECORD, KEEP     a result of `once`, and for how many microseconds to keep it

-- The settings
set transaction isolation level read committed; set local jit = off; set local enable_seqscan = off; set local enable_bitmapscan = off; set local plan_cache_mode = force_generic_plan;
set local client_min_messages = warning;

-- Row locks
insert into tenure_locks (key) select asked.key from unnest(KEYS, ALWAYS) asked (key, always)
  left join lateral (select until_us from tenure_locks where key = asked.key limit 1) lock on true
where lock.until_us is null or WAITS = 1 and (asked.always or lock.until_us <= (extract(epoch from statement_timestamp()) * 1000000)::bigint)
order by asked.key on conflict (key, slot) do update set key = excluded.key where false;
select set_config('tenure.locked', string_agg(case when lock.key is null then '0' else '1' end, '' order by asked.place), true) as locked, (extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us
from unnest(KEYS, ALWAYS) with ordinality asked (key, always, place) left join lateral (
  select key from tenure_locks where key = asked.key and (asked.always or until_us <= (extract(epoch from statement_timestamp()) * 1000000)::bigint) for update skip locked) lock on true;

-- Row locks, if a row was skipped
do $w$ declare k bytea; ms int; ends timestamptz := clock_timestamp() + MS * interval '1 ms';
  usual text := current_setting('lock_timeout');
begin foreach k in array KEYS loop
  ms := extract(epoch from ends - clock_timestamp()) * 500;
  exit when ms < 0;
  begin perform set_config('lock_timeout', greatest(ms, 1)::text, true); insert into tenure_locks (key) values (k) on conflict (key, slot) do update set key = excluded.key where false;
  exception when lock_not_available then null; end;
end loop; perform set_config('lock_timeout', usual, true); end $w$;
select set_config('tenure.locked', string_agg(case when lock.key is null then '0' else '1' end, '' order by asked.place), true) as locked, (extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us
from unnest(KEYS, ALWAYS) with ordinality asked (key, always, place) left join lateral (
  select key from tenure_locks where key = asked.key and (asked.always or until_us <= (extract(epoch from statement_timestamp()) * 1000000)::bigint) for update skip locked) lock on true;

-- Acquire or release a plain lock, and renew an exclusive one
with clock as materialized (
select (extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us, current_setting('tenure.locked')::varbit as locked
),
request as materialized (
select
asked.*,
lock.*,
get_bit(clock.locked, asked.place::int) = 1
and case
when asked.old_token is null then coalesce(lock.until_us, 0) <= clock.now_us
else lock.token = asked.old_token
end
and (asked.floor is null or greatest(lock.fence, asked.floor) <= clock.now_us + 86400000000)
as matches,
case
when asked.floor is null then coalesce(lock.fence, 0)
else greatest(
least(coalesce(lock.fence, 0), clock.now_us + 86400000000) + 1,
clock.now_us,
asked.floor + 1)
end as new_fence
from clock, unnest(KEYS, PLACES, OLD, NEW, TTLS, FLOORS, RELEASES) with ordinality
asked (asked_key, place, old_token, new_token, ttl_us, floor, releases, ordinal)
left join lateral (select * from tenure_locks where key = asked.asked_key limit 1) lock on true
),
written as (
insert into tenure_locks as existing (key, token, until_us, fence)
select
asked_key,
new_token,
case
when new_token is null then 0
when old_token is null or releases then clock.now_us + ttl_us
else (extract(epoch from clock_timestamp()) * 1000000)::bigint + ttl_us
end,
new_fence
from clock, request
where matches
on conflict (key, slot) do update
set token = excluded.token, until_us = excluded.until_us, fence = excluded.fence
returning 1
)
select
encode(request.token, 'hex') as token, request.until_us, request.fence,
encode(case when request.note_until_us > clock.now_us then request.note end, 'hex') as note, clock.now_us,
matches and has_written as is_replaced,
new_fence,
case when matches and has_written and new_token is null then
pg_notify('tenure_released', encode(asked_key, 'hex'))::text
end,
case when matches and has_written and new_token is not null then set_config('tenure.durable', 'on', true) end
from clock, (select count(*) > 0 as has_written from written) outcome, request
order by ordinal;

-- Acquire a plain lock as a single command, without and with a fence
with written as (
insert into tenure_locks as existing (key, token, until_us)
select KEY, NEW, (extract(epoch from statement_timestamp()) * 1000000)::bigint + TTL
where not exists (select from tenure_locks where key = KEY and until_us > (extract(epoch from statement_timestamp()) * 1000000)::bigint)
on conflict (key, slot) do update set token = excluded.token, until_us = excluded.until_us
where existing.until_us <= (extract(epoch from statement_timestamp()) * 1000000)::bigint
returning set_config('tenure.durable', 'on', true)
)
select
encode(lock.token, 'hex') as token, lock.until_us, lock.fence,
encode(case when lock.note_until_us > clock.now_us then lock.note end, 'hex') as note, clock.now_us,
exists (select from written) as is_replaced,
null as new_fence
from (select (extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us) clock
left join tenure_locks lock on lock.key = KEY;
with written as (
insert into tenure_locks as existing (key, token, until_us, fence)
select KEY, NEW, (extract(epoch from statement_timestamp()) * 1000000)::bigint + TTL, greatest((extract(epoch from statement_timestamp()) * 1000000)::bigint, FLOOR + 1)
where FLOOR <= (extract(epoch from statement_timestamp()) * 1000000)::bigint + 86400000000
and not exists (select from tenure_locks where key = KEY and until_us > (extract(epoch from statement_timestamp()) * 1000000)::bigint)
on conflict (key, slot) do update
set token = excluded.token, until_us = excluded.until_us,
fence = greatest(existing.fence + 1, excluded.fence)
where existing.fence <= (extract(epoch from statement_timestamp()) * 1000000)::bigint + 86400000000 and existing.until_us <= (extract(epoch from statement_timestamp()) * 1000000)::bigint
returning fence, set_config('tenure.durable', 'on', true)
)
select
encode(lock.token, 'hex') as token, lock.until_us, lock.fence,
encode(case when lock.note_until_us > clock.now_us then lock.note end, 'hex') as note, clock.now_us,
exists (select from written) as is_replaced,
(select fence from written) as new_fence
from (select (extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us) clock
left join tenure_locks lock on lock.key = KEY;

-- Remove or replace a token, as a single command
update tenure_locks set token = null, until_us = 0
from (select (extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us) clock
where key = KEY and token = OLD
returning encode(OLD, 'hex') as token, until_us, fence,
  encode(case when note_until_us > now_us then note end, 'hex') as note, now_us,
  true as is_replaced, pg_notify('tenure_released', encode(key, 'hex'));
update tenure_locks
set token = NEW, until_us = case when RELEASE = 1 then now_us else (extract(epoch from clock_timestamp()) * 1000000)::bigint end + TTL
from (select (extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us) clock
where token = OLD and key = KEY
returning encode(OLD, 'hex') as token, until_us, fence,
encode(case when note_until_us > now_us then note end, 'hex') as note, now_us,
true as is_replaced, null as new_fence,
set_config('tenure.durable', 'on', true);

-- Notify after a minimum hold has begun, in a message of its own
select set_config('synchronous_commit', 'off', true), pg_notify('tenure_released', encode(key, 'hex')) from unnest(KEYS) key;

-- Read a lock
with clock as materialized (select (extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us),
found as (select coalesce(holder.token, lock.token) token, case when holder.token is null then lock.until_us else 9223372036854775807 end until_us,
    lock.fence, lock.note, lock.note_until_us
  from tenure_locks lock left join tenure_holders holder on holder.key = KEY and holder.token = OWN and substr(lock.token, 1, 1) = '*' where lock.key = KEY)
select encode(found.token, 'hex') as token, found.until_us, found.fence,
  encode(case when found.note_until_us > clock.now_us then found.note end, 'hex') as note, clock.now_us from clock left join found on true;

-- Acquire a fair lock
with request as materialized (
select
TOKEN as new_token,
WAITING as waiter_token,
TTL as ttl_us,
FLOOR as floor,
AGE as age_us,
LEASE as lease_us,
WAITERS as max_waiters,
(extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us
),
lock as materialized (
select stored.*, stored.until_us <= request.now_us as is_free
from tenure_locks stored, request
where stored.key = KEY
),
queue as materialized (
select waiter.*
from tenure_queue waiter, request
where waiter.key = KEY and waiter.alive_us > request.now_us
),
first as materialized (select * from queue order by came_us, token limit 1),
own as materialized (
select
least(
min(queue.came_us) filter (where queue.token = request.waiter_token),
request.now_us - request.age_us) as came_us,
count(*) filter (where queue.token = request.waiter_token) > 0 as waits,
count(queue.token) as waiters
from request
left join queue on true
group by request.now_us, request.age_us
),
decision as materialized (
select
case
when lock.is_free then first.token is null
or coalesce(
first.token = request.waiter_token
or (request.waiter_token is not null and own.came_us < first.came_us),
false)
else coalesce(lock.token = request.waiter_token, false)
end as has_turn,
request.floor is null
or greatest(lock.fence, request.floor) <= request.now_us + 86400000000 as has_fence
from request, lock, own
left join first on true
),
changed as (
update tenure_locks stored
set
token = case
when not decision.has_turn then first.token
when decision.has_fence then request.new_token
end,
until_us = case
when not decision.has_turn then request.now_us + first.lease_us
when decision.has_fence then request.now_us + request.ttl_us
else 0
end,
fence = case
when decision.has_turn and decision.has_fence and request.floor is not null
then greatest(stored.fence + 1, request.now_us, request.floor + 1)
else stored.fence
end
from request, lock, decision
left join first on true
where stored.key = KEY and (lock.is_free or decision.has_turn and decision.has_fence)
returning
stored.token, stored.until_us, stored.fence,
case when not (select has_turn from decision) then pg_notify(
'tenure_released',
encode(stored.key, 'hex') || '=' || encode(stored.token, 'hex'))
end
),
gone as (
delete from tenure_queue waiter
using request, lock, decision
where waiter.key = KEY
and (waiter.alive_us <= request.now_us and waiter.token is distinct from request.waiter_token
or case
when decision.has_turn then decision.has_fence and waiter.token = request.waiter_token
else lock.is_free and waiter.token = (select token from first)
end)
),
joined as (
insert into tenure_queue
select KEY, request.waiter_token, own.came_us, request.now_us + request.lease_us, request.lease_us
from request, lock, decision, own
where request.waiter_token is not null
and not decision.has_turn
and (own.waits
or request.max_waiters is null
or own.waiters - lock.is_free::int < request.max_waiters)
on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us
returning 1
),
ended as (
delete from tenure_holders holder
using request, lock
where substr(lock.token, 1, 1) = '*' and holder.key = KEY and holder.until_us <= request.now_us
)
select
decision.has_turn,
decision.has_fence,
request.waiter_token is not null
and not decision.has_turn
and not exists (select from joined) as is_full,
encode(coalesce(changed.token, case when not lock.is_free then lock.token end), 'hex') as token,
coalesce(changed.until_us, lock.until_us) as until_us,
coalesce(changed.fence, lock.fence) as fence,
encode(case when lock.note_until_us > request.now_us then lock.note end, 'hex') as note,
request.now_us,
case when changed.token is not null then set_config('tenure.durable', 'on', true) end
from request, lock, decision
left join changed on true;

-- Acquire a shared lock
with dead_waiters as (delete from tenure_queue where key = KEY and alive_us <= (select (extract(epoch from statement_timestamp()) * 1000000)::bigint)),
earlier_attempts as (delete from tenure_holders where key = KEY and token = any (EARLIER))
delete from tenure_holders where key = KEY and until_us between 0 and (
  select case when substr(stored.token, 1, 1) = '*' then (extract(epoch from statement_timestamp()) * 1000000)::bigint else 9223372036854775807 end from tenure_locks stored where stored.key = KEY);
with clock as materialized (select (extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us),
lock as materialized (
select stored.*, stored.until_us > clock.now_us and not substr(stored.token, 1, 1) = '*' is_exclusive
from clock, tenure_locks stored
where stored.key = KEY
),
queue as materialized (
select token, came_us, lease_us, most
from tenure_queue
where key = KEY
),
lowest as materialized (
select min(most) most
from tenure_holders
where key = KEY and most < 4294967295 and true
),
holders as materialized (
select
most,
(select true from tenure_holders where key = KEY and token = WAITING) is not null has_waiter,
(
select count(*)
from (
select from tenure_holders
where key = KEY and true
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
first as materialized (select * from queue order by came_us, token limit 1),
own as materialized (
select least((select came_us from queue where token = WAITING), clock.now_us - AGE) came_us
from clock
),
turn as materialized (
select
case
when lock.is_exclusive then coalesce(lock.token = WAITING, false)
else holders.has_waiter
or (holders.number < least(holders.most, MOST)
and (first.token is null
or coalesce(first.token = WAITING or own.came_us < first.came_us, false)))
end has_come,
case when holders.number > 0 and length(lock.token) > 1 then lock.fence end common_fence
from lock, holders, own
left join first on true
),
decision as materialized (
select
has_come and coalesce(
FLOOR is null or common_fence > FLOOR or greatest(lock.fence, FLOOR) <= clock.now_us + 86400000000,
false) grants,
not has_come and not lock.is_exclusive and holders.number = 0 hands_over,
case
when FLOOR is null or common_fence > FLOOR then common_fence
else greatest(lock.fence + 1, clock.now_us, FLOOR + 1)
end fence
from clock, lock, holders, turn
),
present as materialized (
select number + (not has_waiter)::int number, least(most, MOST) most
from holders, decision
where grants
),
waiting as materialized (select * from queue where token is distinct from WAITING),
admitted as materialized (
select waiter.token, waiter.lease_us, waiter.most
from present, (
select
waiter.*,
min(waiter.most) over arrivals lowest,
count(*) filter (where holder.token is null) over arrivals
- (holder.token is null)::int as before
from (select * from waiting order by came_us, token limit 100) waiter
left join tenure_holders holder on holder.key = KEY and holder.token = waiter.token
window arrivals as (order by waiter.came_us, waiter.token)
) waiter
where present.number + waiter.before < least(present.most, waiter.lowest)
),
woken as (
insert into tenure_holders (key, token, until_us, most)
select KEY, token, clock.now_us + lease_us, most
from clock, admitted
on conflict (key, token) do update set until_us = excluded.until_us, most = excluded.most
returning pg_notify('tenure_released', encode(key, 'hex') || '=' || encode(token, 'hex'))
),
granted as (
insert into tenure_holders (key, token, until_us, most)
select KEY, TOKEN, clock.now_us + TTL, MOST
from clock, decision
where grants
),
replaced as (
delete from tenure_holders
using decision
where grants and key = KEY and token = WAITING
),
changed as (
update tenure_locks stored
set
token = case
when grants then ('*' || coalesce(decision.fence::text, ''))::bytea
when hands_over then first.token
when holders.number > 0 then stored.token
end,
until_us = case
when hands_over then clock.now_us + first.lease_us
else coalesce(
greatest(
(
select max(until_us)
from tenure_holders
where key = KEY
and not (grants and token is not distinct from WAITING)
and token not in (select token from admitted)
),
case when grants then clock.now_us + TTL end,
(select max(clock.now_us + lease_us) from admitted)),
0)
end,
fence = case when grants then coalesce(decision.fence, stored.fence) else stored.fence end
from clock, lock, holders, decision
left join first on true
where stored.key = KEY and (grants or not lock.is_exclusive)
returning
stored.token, stored.until_us, stored.fence,
case when hands_over or lock.is_exclusive then pg_notify(
'tenure_released',
encode(stored.key, 'hex') || '='
|| case when hands_over then encode(stored.token, 'hex') else '2a' end)
end
),
gone as (
delete from tenure_queue
using decision
where key = KEY and case
when grants then token = WAITING or token in (select token from admitted)
else hands_over and token = (select token from first)
end
),
joined as (
insert into tenure_queue (key, token, came_us, alive_us, lease_us, most)
select KEY, WAITING, own.came_us, clock.now_us + LEASE, LEASE, MOST
from clock, own, turn, decision
where WAITING is not null
and not has_come
and (WAITERS is null
or exists (select from queue where token = WAITING)
or (select count(*) from queue) - hands_over::int < WAITERS)
on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us
returning 1
)
select
has_come as has_turn,
grants as has_fence,
WAITING is not null and not has_come and not exists (select from joined) as is_full,
encode(coalesce(changed.token, lock.token), 'hex') as token,
coalesce(changed.until_us, lock.until_us) as until_us,
coalesce(changed.fence, lock.fence) as fence,
encode(case when lock.note_until_us > clock.now_us then lock.note end, 'hex') as note,
clock.now_us,
case when grants then set_config('tenure.durable', 'on', true) end,
(select count(*) from woken)
from clock, lock, turn, decision
left join changed on true;

-- Renew a shared lock
with clock as materialized (select (extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us),
lock as materialized (select * from tenure_locks where key = KEY),
renewed as materialized (
select holder.until_us, (extract(epoch from clock_timestamp()) * 1000000)::bigint + TTL new_until_us
from lock, tenure_holders holder
where substr(lock.token, 1, 1) = '*' and holder.key = KEY and holder.token = OLD
),
changed as (
update tenure_holders holder
set token = NEW, until_us = renewal.new_until_us
from renewed renewal
where holder.key = KEY and holder.token = OLD
),
longer as (
update tenure_locks stored
set until_us = case
when renewal.new_until_us >= stored.until_us then renewal.new_until_us
when renewal.until_us < stored.until_us then stored.until_us
else greatest(
renewal.new_until_us,
(select max(until_us) from tenure_holders where key = KEY and token <> OLD))
end
from renewed renewal
where stored.key = KEY
)
select
encode(lock.token, 'hex') as token, lock.until_us, lock.fence,
encode(case when lock.note_until_us > clock.now_us then lock.note end, 'hex') as note, clock.now_us,
(select set_config('tenure.durable', 'on', true) from renewed) as is_renewed
from clock, lock;

-- Release a fair or shared lock
with lock as materialized (
select stored.until_us, (extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us
from tenure_locks stored
where stored.key = KEY and substr(stored.token, 1, 1) = '*'
),
gone as (
delete from tenure_queue
where key = KEY and (token = LEAVING or alive_us <= (select (extract(epoch from statement_timestamp()) * 1000000)::bigint))
),
removed as (
delete from tenure_holders holder
using lock
where holder.key = KEY
and holder.token = any (OWN || LEAVING)
and (holder.token <> LEAVING or holder.until_us > lock.now_us)
returning holder.token
),
ended as (
delete from tenure_holders
where key = KEY
and token <> all (OWN)
and until_us between 0 and (select now_us from lock where until_us > now_us)
)
select min(array_position(OWN, token)) as own_place
from removed;
with clock as materialized (select (extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us),
lock as materialized (
select
stored.*,
stored.until_us > clock.now_us is_held,
coalesce(substr(stored.token, 1, 1) = '*', false) is_shared
from clock, tenure_locks stored
where stored.key = KEY
),
queue as materialized (
select token, came_us, lease_us, most
from tenure_queue
where key = KEY
),
lowest as materialized (
select min(most) most
from tenure_holders
where key = KEY and most < 4294967295 and (select is_shared from lock)
),
holders as materialized (
select
most,
(select true from tenure_holders where key = KEY and token = WAITING) is not null has_waiter,
(
select count(*)
from (
select from tenure_holders
where key = KEY and (select is_shared from lock)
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
waiting as materialized (
select * from queue where token is distinct from WAITING
union all
select
WAITING,
least((select came_us from queue where token = WAITING), clock.now_us - AGE),
LEASE,
MOST
from clock, lock
where WAITING is not null
),
first as materialized (select * from waiting order by came_us, token limit 1),
decision as materialized (
select
case
when is_shared then holders.number = 0
else coalesce(lock.token = any (OWN) or is_held and lock.token = LEAVING, false)
end hands_over
from lock, holders
),
present as materialized (
select holders.*
from lock, holders
where is_shared and is_held and holders.number > 0
),
admitted as materialized (
select waiter.token, waiter.lease_us, waiter.most
from present, (
select
waiter.*,
min(waiter.most) over arrivals lowest,
count(*) filter (where holder.token is null) over arrivals
- (holder.token is null)::int as before
from (select * from waiting order by came_us, token limit 100) waiter
left join tenure_holders holder on holder.key = KEY and holder.token = waiter.token
window arrivals as (order by waiter.came_us, waiter.token)
) waiter
where present.number + waiter.before < least(present.most, waiter.lowest)
),
woken as (
insert into tenure_holders (key, token, until_us, most)
select KEY, token, clock.now_us + lease_us, most
from clock, admitted
on conflict (key, token) do update set until_us = excluded.until_us, most = excluded.most
returning pg_notify('tenure_released', encode(key, 'hex') || '=' || encode(token, 'hex'))
),
changed as (
update tenure_locks stored
set
token = case when hands_over then first.token else stored.token end,
until_us = case
when hands_over then coalesce(clock.now_us + first.lease_us, 0)
else greatest(
(
select max(until_us)
from tenure_holders
where key = KEY and token not in (select token from admitted)
),
(select max(clock.now_us + lease_us) from admitted))
end
from clock, lock, decision
left join first on true
where stored.key = KEY and (hands_over or is_shared)
returning case when hands_over then pg_notify(
'tenure_released',
encode(stored.key, 'hex') || coalesce('=' || encode(stored.token, 'hex'), ''))
end
),
served as materialized (
select token from admitted
union all
select token from first, decision where hands_over
),
gone as (
delete from tenure_queue
where key = KEY and token in (select token from served)
),
joined as (
insert into tenure_queue (key, token, came_us, alive_us, lease_us, most)
select KEY, token, came_us, clock.now_us + lease_us, lease_us, most
from clock, waiting
where token = WAITING and token not in (select token from served)
on conflict (key, token) do update set came_us = excluded.came_us, alive_us = excluded.alive_us
)
select
array_position(OWN, lock.token) as own_place,
encode(case when lock.note_until_us > clock.now_us then lock.note end, 'hex') as note,
(select count(*) from changed),
(select count(*) from woken)
from clock, lock;

-- Release by force
insert into tenure_locks (key) values (KEY) on conflict (key, slot) do update set key = excluded.key where false;
with clock as materialized (select (extract(epoch from statement_timestamp()) * 1000000)::bigint as now_us),
lock as materialized (
select stored.*, substr(stored.token, 1, 1) = '*' is_shared
from clock, tenure_locks stored
where stored.key = KEY and stored.until_us > clock.now_us
),
removed as (
delete from tenure_holders holder
using lock
where is_shared and holder.key = KEY and (ONLY is null or holder.token = ONLY)
returning holder.token
),
found as materialized (
select
case when is_shared then (select token from removed limit 1) else lock.token end token,
(
select max(until_us)
from tenure_holders
where is_shared and key = KEY and token <> ONLY
) others_until_us
from lock
where is_shared or ONLY is null or lock.token = ONLY
),
changed as (
update tenure_locks stored
set
token = case when others_until_us is not null then stored.token end,
until_us = coalesce(others_until_us, 0),
note = NOTE || case when is_shared and ONLY is null then '*' else found.token end,
note_until_us = clock.now_us
+ least(greatest(stored.until_us - clock.now_us, 60000000), 2592000000000)
from clock, lock, found
where stored.key = KEY and found.token is not null
returning pg_notify('tenure', '!' || encode(stored.key, 'hex'))
)
select encode(token, 'hex'), (select count(*) from changed)
from found
where token is not null;

-- Read results
select (select encode(value, 'hex') from tenure_results where key = asked.key and until_us > (extract(epoch from statement_timestamp()) * 1000000)::bigint)
from unnest(KEYS) with ordinality asked (key, place) order by asked.place;

-- Store a result
with holder as materialized (select from tenure_locks where key = KEY and token = TOKEN for update) insert into tenure_results (key, value, until_us) select KEY, RECORD, (extract(epoch from statement_timestamp()) * 1000000)::bigint + KEEP from holder
on conflict (key) do update set value = excluded.value, until_us = excluded.until_us returning 1;

-- Remove a result as its holder
with holder as materialized (select from tenure_locks where key = KEY and token = TOKEN for update), removed as (delete from tenure_results where key = KEY and exists (select from holder)) select 1 from holder;

-- Forget a result
delete from tenure_results where key = KEY and until_us > (extract(epoch from statement_timestamp()) * 1000000)::bigint returning 1;

-- The end: skip the disk unless a lock was granted or renewed
select set_config('synchronous_commit', case when current_setting('tenure.durable', true) = 'on' then case current_setting('synchronous_standby_names') when 'walproposer' then 'on' else 'local' end else 'off' end, true)
where current_setting('tenure.durable', true) is distinct from 'on' or current_setting('synchronous_commit') in ('off', 'local');
