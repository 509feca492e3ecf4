-- Adds `entry` to the queue, or extends its life if it is already there.
--
-- Needs `entry`, `came_us`, `now_ms`, `queue` and `alive`.

local lease_ms = string.match(entry, '^(%d+) ')
redis.call('ZADD', queue, string.format('%.0f', came_us), entry)
redis.call('ZADD', alive, string.format('%.0f', now_ms + lease_ms), entry)

-- The queue expires with its last waiter.
local until_ms = string.format('%.0f', redis.call('ZRANGE', alive, -1, -1, 'WITHSCORES')[2])
redis.call('PEXPIREAT', queue, until_ms)
redis.call('PEXPIREAT', alive, until_ms)
