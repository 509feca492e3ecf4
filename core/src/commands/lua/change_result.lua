-- Stores or removes the result of `once`. Returns 1, or 0 if the token does not hold the lock.
-- Without a token, returns whether there was a result.
--
-- KEYS[1]  the lock
-- KEYS[2]  the result
-- ARGV[1]  the token of the holder, or '' to remove the result whoever holds the lock
-- ARGV[2]  optional: the new result. Without it, the result is removed
-- ARGV[3]  optional: its TTL in ms
-- ARGV[4]  optional: if it is given, the result gets no TTL after all

--#include fragments/ruvio.lua
if ARGV[1] == '' then
  return redis.call('DEL', KEYS[2])
end

-- Only the holder changes the result (rule S25).
local holder = redis.pcall('GET', KEYS[1])
if type(holder) == 'table' and not string.find(holder.err, 'WRONGTYPE', 1, true) then
  return holder -- an error
end
if holder ~= ARGV[1] then
  return 0
end

if not ARGV[2] then
  if redis.call('DEL', KEYS[2]) == 0 then
    -- The command may be repeated. WAIT covers only the writes of its own connection.
    redis.pcall('SET', KEYS[2], '')
    redis.call('DEL', KEYS[2])
  end
  return 1
end

-- A full server refuses SET only as the first write of a script, so PEXPIRE comes first.
redis.pcall('PEXPIRE', KEYS[2], ARGV[3])
if ARGV[4] then
  redis.call('SET', KEYS[2], ARGV[2])
else
  redis.call('SET', KEYS[2], ARGV[2], 'PX', ARGV[3])
end
return 1
