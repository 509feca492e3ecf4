-- Renews an exclusive lock, or keeps it taken after its release. No row is locked in advance.
--
-- KEY      the lock
-- OLD      the token that it must have
-- NEW      the token to write
-- TTL      the lease. In a release, the rest of the minimum hold time
-- RELEASE  1 in a release

-- If the row has changed since the statement began, the server evaluates `where` and `set` again.
-- A renewal counts from that moment, so that a stalled one cannot shorten a later lease.
update tenure_locks
set token = NEW, until_us = case when RELEASE = 1 then now_us else WRITE_TIME end + TTL
from (select NOW as now_us) clock
where token = OLD and key = KEY
returning encode(OLD, 'hex') as token, until_us, fence,
  encode(case when note_until_us > now_us then note end, 'hex') as note, now_us,
  true as is_replaced, null as new_fence,
  DURABLE
