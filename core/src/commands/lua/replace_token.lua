-- Replaces the token of an exclusive lock. Returns 1, or else what the key contains.
--
-- KEYS[1]  the lock
-- ARGV[1]  the old token
-- ARGV[2]  the TTL in ms
-- ARGV[3]  the new token

--#include fragments/ruvio.lua
--#include fragments/read_holder.lua
if holder == ARGV[1] then
  redis.call('SET', KEYS[1], ARGV[3], 'PX', ARGV[2])
  return 1
end
return holder
