-- Releases a lock by force. Returns a removed token, or 0 if nothing was removed. Also deletes a key
-- of another program, and then returns 1 for a string or a sorted set, and 2 for another type.
--
-- KEYS[1]  the lock
-- KEYS[2]  the marker that tells the holder who has released its lock
-- ARGV[1]  the label of the caller
-- ARGV[2]  optional: the only token to remove

--#include fragments/ruvio.lua
local holder = redis.pcall('GET', KEYS[1])
local wrong_type = false
if type(holder) == 'table' then -- an error
  if holder.err and string.find(holder.err, 'WRONGTYPE', 1, true) then
    wrong_type = true
  else
    return holder
  end
end
local ttl, everyone = redis.call('PTTL', KEYS[1]), nil

if wrong_type and redis.call('TYPE', KEYS[1]).ok == 'zset' then
  -- A shared lock. Its holders have positive scores: see fragments/shares.lua.
  holder = ARGV[2] or redis.call('ZRANGEBYSCORE', KEYS[1], '(0', '+inf', 'LIMIT', 0, 1)[1] or ''
  if ARGV[2] then
    if redis.call('ZREM', KEYS[1], holder) == 0 then
      return 0
    end
  else
    everyone = '*'
  end
  if everyone or not redis.call('ZRANGEBYSCORE', KEYS[1], '(0', '+inf', 'LIMIT', 0, 1)[1] then
    redis.call('DEL', KEYS[1])
  else
    -- The key expires with the last lease that remains.
    redis.call('PEXPIREAT', KEYS[1], redis.call('ZRANGE', KEYS[1], -1, -1, 'WITHSCORES')[2])
  end
else
  if not holder or ARGV[2] and holder ~= ARGV[2] then
    return 0
  end
  redis.call('DEL', KEYS[1])
  if wrong_type then
    return 2
  end
end

-- Another program has written this key, so nobody would read a marker.
if string.sub(holder, 1, 4) ~= 'tn1:' or string.len(holder) > 256 then
  return 1
end

-- The marker lives as long as the lease would have, from a minute to 30 days. The lock is released
-- even if the marker cannot be written.
ttl = math.min(math.max(ttl, 60000), 2592000000)
redis.pcall('SET', KEYS[2], ARGV[1] .. '.' .. (everyone or holder), 'PX', string.format('%d', ttl))
return holder
