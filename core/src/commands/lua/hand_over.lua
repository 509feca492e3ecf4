-- Releases a fair or a shared lock, or ends a wait for it. Returns 1 if the request still held the
-- lock, or else 0. acquire_fair.lua describes the keys and the entries.
--
-- KEYS[1]    the lock
-- KEYS[2]    `queue`
-- KEYS[3]    `alive`
-- ARGV[1]    the queue entry of the request that leaves
-- ARGV[2]    `entry`: that of the next waiter in the same process, or ''
-- ARGV[3]    how long that waiter has waited, in microseconds
-- ARGV[4]    how many of the tokens, from the first, count as holding the lock
-- ARGV[5..]  all tokens of the request that leaves

-- 1. Read the lock. `holder` is the token of an exclusive holder, or false.

local holder, is_shared = redis.pcall('GET', KEYS[1]), false
if type(holder) == 'table' then -- an error
  if not (holder.err and string.find(holder.err, 'WRONGTYPE', 1, true)) then
    return holder
  end
  holder, is_shared = false, redis.call('TYPE', KEYS[1]).ok == 'zset'
    and string.sub(redis.call('ZRANGE', KEYS[1], -1, -1)[1], 1, 4) == 'tn1:'
end

local queue, alive, entry = KEYS[2], KEYS[3], ARGV[2]
local time = redis.call('TIME')
local now_us = time[1] * 1000000 + time[2]
local now_ms = math.floor(now_us / 1000)

-- 2. Leave the queue. The first write is a ZREM, so a full server runs the whole script.

--#include fragments/remove_dead_waiters.lua
--#include fragments/shares.lua
redis.call('ZREM', queue, ARGV[1])
redis.call('ZREM', alive, ARGV[1])

-- 3. Give up what the request has: under its waiter token, or under the token of an attempt.

local waiter_token = string.match(ARGV[1], ' (.+)$')
local hands_over, was_held = holder and holder == waiter_token, 0
if is_shared and waiter_token then
  redis.call('ZREM', KEYS[1], waiter_token)
end
for i = 5, #ARGV do
  if holder == ARGV[i] or is_shared and redis.call('ZREM', KEYS[1], ARGV[i]) == 1 then
    hands_over = true
    if i < 5 + ARGV[4] then
      was_held = 1
    end
  end
end

-- 4. The next waiter of this process joins the queue, in time to be served.

if entry ~= '' then
  local came_us = now_us - ARGV[3]
  --#include fragments/keep_earlier_place.lua
  --#include fragments/join_queue.lua
end

-- 5. Serve the queue (rule S19).

if is_shared then
  count_shares()
  if is_shared then -- Other holders remain.
    admit_waiters()
    return was_held
  end
  hands_over = true
end
if hands_over then
  local head = redis.call('ZRANGE', queue, 0, 0)
  if head[1] then
    --#include fragments/give_to_head.lua
  else
    redis.call('DEL', KEYS[1])
  end
end
return was_held
