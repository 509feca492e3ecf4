-- Releases a plain lock. Returns 1 if the token held it, or else 0.
--
-- KEYS[1]  the lock
-- ARGV[1]  the token

--#include fragments/ruvio.lua
--#include fragments/read_holder.lua
if holder == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end
return 0
