-- Renews the lease of one holder of a shared lock: see fragments/shares.lua. Returns 1 if it did.
--
-- KEYS[1]  the lock
-- ARGV[1]  the old token
-- ARGV[2]  the TTL in ms
-- ARGV[3]  the new token, which may be the same
-- ARGV[4]  the limit on the holders, or '*' for none

-- A repeated command finds the new token.
local found = redis.pcall('ZSCORE', KEYS[1], ARGV[1]) or redis.pcall('ZSCORE', KEYS[1], ARGV[3])
if type(found) == 'table' then -- an error
  if not (found.err and string.find(found.err, 'WRONGTYPE', 1, true)) then
    return found
  end
  -- The lock is no longer shared. Return its exclusive holder, or 0 for a key of another type.
  found = redis.pcall('GET', KEYS[1])
  if type(found) == 'table' then
    return 0
  end
  return found
end
if not found then
  return false
end

local time = redis.call('TIME')
local until_ms = time[1] * 1000 + math.floor(time[2] / 1000) + ARGV[2]

-- This removes nothing. A full server checks its memory only at the first write, and allows ZREM.
redis.call('ZREM', KEYS[1], '')

-- Add before removing: while a cluster moves the slot, a script cannot use an emptied key.
redis.call('ZADD', KEYS[1], string.format('%.0f', until_ms), ARGV[3])
if ARGV[3] ~= ARGV[1] then
  redis.call('ZREM', KEYS[1], ARGV[1])
end

-- The limit lasts at least as long as this lease (rule S20), and the key as long as the last one.
if tonumber(ARGV[4]) then
  redis.call('ZADD', KEYS[1], 'LT', string.format('%.0f', -until_ms), ARGV[4])
end
redis.call('PEXPIREAT', KEYS[1], redis.call('ZRANGE', KEYS[1], -1, -1, 'WITHSCORES')[2])
return 1
