-- The state of a shared lock, and the functions that change it.
--
-- Needs `is_shared`, `now_ms`, `queue` and `alive`.
--
-- The key of a shared lock is a sorted set with three kinds of members:
--
--   member                          score
--   the token of a holder           the end of its lease, in ms
--   a limit on the holders          the end of the last lease that has asked for it, negated
--   'f' and the holders' fence      -2^53

-- The number of holders, their lowest limit (1 / 0 is infinity), and the fence that they share.
local shares, max_shares, common_fence = 0, 1 / 0, nil

-- Removes expired holders and limits, and sets the three variables. If no holder is left, deletes
-- the key and clears `is_shared`.
local function count_shares()
  if not is_shared then
    return
  end
  redis.call('ZREMRANGEBYSCORE', KEYS[1], -now_ms, now_ms)
  shares, max_shares, common_fence = redis.call('ZCARD', KEYS[1]), 1 / 0, nil
  for _, member in ipairs(redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', 0)) do
    shares = shares - 1 -- This member is no holder.
    if string.sub(member, 1, 1) == 'f' then
      common_fence = string.sub(member, 2)
    else
      max_shares = math.min(max_shares, tonumber(member))
    end
  end
  if shares == 0 then
    redis.call('DEL', KEYS[1])
    is_shared, max_shares, common_fence = false, 1 / 0, nil
  end
end

-- Adds a holder. `limit` is a number, or '*' for none.
local function add_share(token, until_ms, limit)
  redis.call('ZADD', KEYS[1], string.format('%.0f', until_ms), token)
  shares = shares + 1
  if tonumber(limit) then
    -- The score is negated, so LT keeps the later end.
    redis.call('ZADD', KEYS[1], 'LT', string.format('%.0f', -until_ms), limit)
    max_shares = math.min(max_shares, tonumber(limit))
  end
end

-- Makes holders of the first waiters, at most 100 at once. Then lets the key expire with the last
-- lease.
local function admit_waiters()
  for _ = 1, 100 do
    local head = redis.call('ZRANGE', queue, 0, 0)[1]
    -- Nothing matches if the queue is empty, or if its head wants the lock for itself.
    local lease_ms, token, limit = string.match(head or '', '^(%d+) (.+ ([%d*]+))$')
    if not lease_ms or shares >= math.min(max_shares, tonumber(limit) or 1 / 0) then
      break
    end
    redis.call('ZREM', queue, head)
    redis.call('ZREM', alive, head)
    add_share(token, now_ms + lease_ms, limit)
  end
  redis.call('PEXPIREAT', KEYS[1], redis.call('ZRANGE', KEYS[1], -1, -1, 'WITHSCORES')[2])
end
