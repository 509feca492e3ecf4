-- Defines `fence`, the next fence, and writes it to the counter. If no fence can be created,
-- writes nothing and returns an error, or one of the codes below.
--
-- Needs `now_us`. FENCE_COUNTER and FENCE_FLOOR stand for a key and an argument of the script.

-- A day ahead of the clock. Lua's numbers are exact only up to 2^53.
local highest = math.min(now_us + 86400000000, 9007199254740990)
local floor = tonumber(FENCE_FLOOR)

local last = redis.pcall('GET', FENCE_COUNTER)
if type(last) == 'table' then -- an error
  if last.err and string.find(last.err, 'WRONGTYPE', 1, true) then
    return -3 -- The counter is not a string.
  end
  return last
end
if last and not string.find(last, '^%d+$') then
  return -3 -- The counter is not a number.
end
last = tonumber(last or 0)

if floor > highest then
  return -1 -- The floor is too far ahead.
end
if last > highest or now_us > 9007199254740991 then
  return -2 -- The last fence, or the clock, is too far ahead.
end

-- The clock keeps fences growing after the counter is lost. The counter expires a day after the
-- time that the fence stands for. Without '%.0f', Lua would write an exponent.
local fence = math.max(last + 1, floor + 1, now_us)
redis.call('SET', FENCE_COUNTER, string.format('%.0f', fence),
  'PXAT', string.format('%.0f', math.ceil(fence / 1000) + 86400000))
