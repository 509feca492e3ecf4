-- Renews the lease of an exclusive lock. Returns 1, or else what the key contains.
--
-- KEYS[1]  the lock
-- ARGV[1]  the token
-- ARGV[2]  the TTL in ms

-- At a restart, Ruvio 0.2 drops a key if the TTL of its last SET is over, despite PEXPIRE.
local forgets_pexpire = not redis
--#include fragments/ruvio.lua
--#include fragments/read_holder.lua
if holder == ARGV[1] then
  if forgets_pexpire then
    redis.pcall('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
  end
  return redis.call('PEXPIRE', KEYS[1], ARGV[2])
end
return holder
