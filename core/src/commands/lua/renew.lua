-- Renews the lease of an exclusive lock. Returns 1, or else what the key contains.
--
-- KEYS[1]  the lock
-- ARGV[1]  the token
-- ARGV[2]  the TTL in ms

--#include fragments/read_holder.lua
if holder == ARGV[1] then
  return redis.call('PEXPIRE', KEYS[1], ARGV[2])
end
return holder
