-- Releases a lock, but keeps it taken until its minimum hold time ends. Returns 1 if the request
-- held the lock, or else 0.
--
-- KEYS[1]    the lock
-- ARGV[1]    the placeholder that replaces the token
-- ARGV[2]    the rest of the minimum hold time in ms
-- ARGV[3]    how many of the tokens, from the first, count as holding the lock
-- ARGV[4..]  all tokens of the request

--#include fragments/ruvio.lua
--#include fragments/read_holder.lua

local function keep_locked()
  -- A full server refuses SET. Then the key keeps its value for that time.
  local reply = redis.pcall('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
  if reply.err then
    redis.call('PEXPIRE', KEYS[1], ARGV[2])
  end
  return 1
end

-- The command is repeated. WAIT covers only the writes of its own connection, so there must be one.
if holder == ARGV[1] then
  return keep_locked()
end

for i = 4, #ARGV do
  if holder == ARGV[i] then
    -- No work was done under the token of a failed attempt.
    if i > 3 + tonumber(ARGV[3]) then
      redis.call('DEL', KEYS[1])
      return 0
    end
    return keep_locked()
  end
end
return 0
