-- Replaces the token in KEYS[1] if it is that of one of the attempts in ARGV[4..].
-- Returns the attempt that it has found. 0 stands for no token, and -1 for another request.
local prefix, ttl_ms, new = ARGV[1], ARGV[2], ARGV[3]

local token = redis.pcall('GET', KEYS[1])
local found = '-1'
if type(token) == 'table' then
  return token -- An error. With `call`, Redis 6 would hide its code.
elseif not token then
  found = '0'
elseif token:sub(1, #prefix) == prefix then
  found = token:sub(#prefix + 1)
end

for index = 4, #ARGV do
  if found == ARGV[index] and new == '0' then
    redis.call('DEL', KEYS[1])
  elseif found == ARGV[index] then
    if token then -- A full server refuses SET only as the first write.
      redis.pcall('PEXPIRE', KEYS[1], ttl_ms)
    end
    redis.call('SET', KEYS[1], prefix .. new, 'PX', ttl_ms)
  end
end
return tonumber(found)
