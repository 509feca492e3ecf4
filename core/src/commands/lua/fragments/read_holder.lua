-- Defines `holder`: the token in the lock's key, or false if the lock is free.
-- Ends the script with 0 if the key is not a string.

local holder = redis.pcall('GET', KEYS[1])
if type(holder) == 'table' then -- an error
  if holder.err and string.find(holder.err, 'WRONGTYPE', 1, true) then
    return 0
  end
  return holder
end
