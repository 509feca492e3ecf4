-- Hands the lock over to the first waiter, and defines `head_token`. The key gets the short lease
-- from the queue entry, so a waiter that has crashed cannot block the lock for long.
--
-- Needs `queue`, `alive`, and the entry of the first waiter in `head[1]`.

local lease_ms, head_token = string.match(head[1], '^(%d+) (.+)$')
redis.call('ZREM', queue, head[1])
redis.call('ZREM', alive, head[1])
redis.call('SET', KEYS[1], head_token, 'PX', lease_ms)
