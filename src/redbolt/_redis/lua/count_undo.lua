-- Give the permits back that count_acquire has taken, if it has, and wake those who wait.
-- KEYS[1] the semaphore's key   ARGV[1] the token   reply: 1 given back, 0 none were taken, or they were given back before
-- What is written stays, also if this user may not publish: hence pcall.
-- include same_server.lua
if is_apart('redbolt_taken:', ':' .. ARGV[1]) then return MOVING end
local key = KEYS[1]
local name = string.find(key, '{', 1, true) and key or '{' .. key .. '}'
local count = redis.call('get', 'redbolt_taken:' .. name .. ':' .. ARGV[1])
if not count then
  return 0
end
redis.call('del', 'redbolt_taken:' .. name .. ':' .. ARGV[1])
if redis.call('exists', key) == 1 then
  local free = redis.call('incrby', key, count)
  if free > 0 then  -- Redisson wakes as many waiters
    redis.pcall('publish', 'redisson_sc:' .. name, free)
  end
end
return 1
