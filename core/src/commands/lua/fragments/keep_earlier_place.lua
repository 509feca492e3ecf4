-- Defines `queued_us`: the score of `entry` in the queue, or nil. Lowers `came_us` to it.
--
-- Needs `entry`, `came_us` and `queue`.
--
-- The lower score wins for two reasons:
--
-- * If a command reaches the server late, the new score is too high. With the old one, the waiter
--   keeps its place.
-- * If the server's clock is set back, new waiters get lower scores and overtake older ones. Each
--   older waiter regains its place at its next attempt, with the new score.

local queued_us = tonumber(redis.call('ZSCORE', queue, entry) or nil)
if queued_us and queued_us < came_us then
  came_us = queued_us
end
