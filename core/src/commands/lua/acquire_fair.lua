-- Acquires a fair or a shared lock, or else joins the queue. Returns the fence, or 1 without one.
-- A refusal is a table (step 5). 0 means that the key is neither a string nor a shared lock.
-- Negative numbers are the codes of fragments/create_fence.lua.
--
-- KEYS[1]    the lock: a string with the holder's token, or the sorted set of fragments/shares.lua
-- KEYS[2]    `queue`: the entries of the waiters, scored by when they came, in microseconds
-- KEYS[3]    `alive`: the same entries, scored by when they expire, in ms
-- KEYS[4]    FENCE_COUNTER: the last fence
-- ARGV[1]    the token
-- ARGV[2]    the TTL in ms
-- ARGV[3]    `entry`: the queue entry of this request, or '' if it does not wait
-- ARGV[4]    how long it has waited, in microseconds
-- ARGV[5]    FENCE_FLOOR: the fence must be above this. '' for no fence
-- ARGV[6]    optional: the length at which the queue is full, or 0 for no limit
-- ARGV[7]    `limit`, only for a shared lock: the limit on the holders, or '*' for none
-- ARGV[8..]  only for a shared lock: the tokens of unanswered attempts of this request
--
-- An entry is '<lease in ms> <waiter token>'. For a shared lock, the waiter token ends with
-- ' <limit>'. A lock that is handed over contains the waiter token until its request comes for it.

-- 1. Read the lock. `holder` is the token of an exclusive holder, or false.

local holder, is_shared = redis.pcall('GET', KEYS[1]), false
if type(holder) == 'table' then -- an error
  if not (holder.err and string.find(holder.err, 'WRONGTYPE', 1, true)) then
    return holder
  end
  if not (redis.call('TYPE', KEYS[1]).ok == 'zset'
      and string.sub(redis.call('ZRANGE', KEYS[1], -1, -1)[1], 1, 4) == 'tn1:') then
    return 0 -- The key belongs to another program.
  end
  holder, is_shared = false, true
end

local queue, alive, entry, limit = KEYS[2], KEYS[3], ARGV[3], ARGV[7]
local time = redis.call('TIME')
local now_us = time[1] * 1000000 + time[2]
local now_ms = math.floor(now_us / 1000)

-- 2. Remove what has expired, and the shares of this request's unanswered attempts.

--#include fragments/remove_dead_waiters.lua
--#include fragments/shares.lua
if is_shared then
  local removed = 0
  for i = 8, #ARGV do
    removed = removed + redis.call('ZREM', KEYS[1], ARGV[i])
  end
  count_shares()
  if is_shared and removed > 0 then
    redis.call('PEXPIREAT', KEYS[1], redis.call('ZRANGE', KEYS[1], -1, -1, 'WITHSCORES')[2])
  end
end

-- 3. Decide.

local head = redis.call('ZRANGE', queue, 0, 0, 'WITHSCORES') -- its entry, and when it came
local came_us = now_us - ARGV[4]
--#include fragments/keep_earlier_place.lua
local waiter_token = string.match(entry, ' (.+)$')

-- This command is repeated, or the request was admitted while it waited.
local has_share = is_shared
  and (redis.call('ZSCORE', KEYS[1], ARGV[1])
    or waiter_token and redis.call('ZSCORE', KEYS[1], waiter_token))
-- The lock is already kept for this request.
local is_mine = holder and holder == waiter_token or has_share
-- Nobody has waited longer (rule S19).
local is_first = not head[1] or head[1] == entry or (entry ~= '' and came_us < tonumber(head[2]))
-- The lock is free, or one more share breaks nobody's limit (rule S20).
local has_room = not holder
  and (not is_shared or limit and shares < math.min(max_shares, tonumber(limit) or 1 / 0))

-- 4. Grant the lock.

if is_mine or has_room and is_first then
  -- The fence comes first, so that an error cannot leave the lock taken (rule S14).
  local fence = 1
  if ARGV[5] ~= '' then
    local function create_fence()
      --#include fragments/create_fence.lua
      return fence
    end
    -- Use the fence of the other holders, if it is above the floor.
    fence = tonumber(common_fence)
    if not fence or fence <= tonumber(ARGV[5]) then
      fence = create_fence()
    end
    if type(fence) == 'table' or fence < 0 then
      return fence -- an error
    end
  end

  -- An exclusive lock.
  if not limit then
    redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
    redis.call('ZREM', queue, entry)
    redis.call('ZREM', alive, entry)
    return fence
  end

  -- A share. If the lock was handed over, its key is still a string.
  if holder then
    redis.call('DEL', KEYS[1])
  end
  add_share(ARGV[1], now_ms + ARGV[2], limit)
  if has_share then -- The new share replaces the old one.
    if waiter_token then
      redis.call('ZREM', KEYS[1], waiter_token)
    end
    shares = shares - 1
  end
  redis.call('ZREM', queue, entry)
  redis.call('ZREM', alive, entry)

  -- A new fence becomes the common one.
  if ARGV[5] ~= '' and fence ~= tonumber(common_fence) then
    if common_fence then
      redis.call('ZREM', KEYS[1], 'f' .. common_fence)
    end
    redis.call('ZADD', KEYS[1], '-9007199254740992', string.format('f%.0f', fence))
  end
  admit_waiters()
  return fence
end

-- 5. Refuse it.

-- The lock is free, but another request is first.
if not holder and not is_shared then
  --#include fragments/give_to_head.lua
  holder = head_token
end

if entry ~= '' then
  if (tonumber(ARGV[6]) or 0) > 0
      and not queued_us
      and redis.call('ZRANGE', queue, ARGV[6] - 1, ARGV[6] - 1)[1] then
    return {string.sub(holder or '', 1, 256), redis.call('PTTL', KEYS[1]), 1} -- The queue is full.
  end
  --#include fragments/join_queue.lua
end

-- Name a holder. The TTL of a shared lock does not say when the next one leaves.
if is_shared then
  return {redis.call('ZRANGEBYSCORE', KEYS[1], now_ms, '+inf', 'LIMIT', 0, 1)[1], -1}
end
-- A foreign value can be too long for the client, and no token is.
return {string.sub(holder, 1, 256), redis.call('PTTL', KEYS[1])}
