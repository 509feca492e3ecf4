-- Acquires a plain lock with a fence. Returns the fence, or else what the key contains, or a code
-- of one of the fragments.
--
-- KEYS[1]  the lock
-- KEYS[2]  FENCE_COUNTER: the last fence
-- ARGV[1]  the token
-- ARGV[2]  the TTL in ms
-- ARGV[3]  FENCE_FLOOR: the fence must be above this
-- ARGV[4]  optional: the token of an earlier attempt to replace. Without it, the lock must be free

--#include fragments/read_holder.lua
if holder ~= (ARGV[4] or false) then
  return holder
end

-- The fence comes first, so that an error cannot leave the lock taken (rule S14).
local time = redis.call('TIME')
local now_us = time[1] * 1000000 + time[2]
--#include fragments/create_fence.lua
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return fence
