-- Writes a value if the writer still holds its lock. Returns 1 if it did.
-- Fails with WRONGTYPE, and writes nothing, while the lock is shared.
--
-- KEYS[1]  the lock
-- KEYS[2]  its fence counter
-- KEYS[3]  the data: a hash with the fields 'fence' and 'value'
-- ARGV[1]  the fence of the writer
-- ARGV[2]  the value
-- ARGV[3]  optional: a number that grows with each write of this holder. The field 'order' keeps
--          it, because a write from an old connection can arrive after later ones

local holder = redis.call('GET', KEYS[1])
if not holder
    or string.sub(holder, 1, 6) ~= 'tn1:f:' -- A new holder has no fence.
    or redis.call('GET', KEYS[2]) ~= ARGV[1] then -- A new holder has another fence.
  return 0
end

local seen = redis.call('HGET', KEYS[3], 'fence')
if seen and tonumber(seen) > tonumber(ARGV[1]) then
  return -1 -- A later holder has already written.
end

if ARGV[3] then
  local order = redis.call('HGET', KEYS[3], 'order') or ''
  local fence, number = string.match(order, '(%d+):(%d+)')
  if fence == ARGV[1] and tonumber(number) > tonumber(ARGV[3]) then
    -- The holder has already replaced this value. WAIT covers only the writes of its own
    -- connection, so there must be one.
    redis.call('HSET', KEYS[3], 'order', order)
    return 1
  end
  redis.call('HSET', KEYS[3], 'order', ARGV[1] .. ':' .. ARGV[3])
end

redis.call('HSET', KEYS[3], 'fence', ARGV[1], 'value', ARGV[2])
return 1
