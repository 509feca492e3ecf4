-- Keeps a fence counter for another day. Returns 1, or 0 if the key contains no number.
--
-- KEYS[1]  the fence counter

local fence = redis.call('GET', KEYS[1])
if not tonumber(fence) then
  return 0
end

-- A fence is a time in microseconds, and can be ahead of the clock.
local from_ms = math.max(math.ceil(fence / 1000), redis.call('TIME')[1] * 1000)
redis.call('SET', KEYS[1], fence, 'PXAT', string.format('%.0f', from_ms + 86400000))
return 1
