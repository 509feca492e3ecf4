-- Removes expired waiters from the queue.
--
-- Needs `now_ms`, `queue` and `alive`.

for _, dead in ipairs(redis.call('ZRANGEBYSCORE', alive, '-inf', now_ms)) do
  redis.call('ZREM', queue, dead)
  redis.call('ZREM', alive, dead)
end
