-- Return the permits that count_acquire.lua took for a token, if any, and wake the waiters.
-- KEYS[1]  the semaphore's key
-- ARGV[1]  the token
-- reply    1 if permits were returned; 0 if none were taken, or they were already returned
-- Fails with TRYAGAIN if a slot migration may have separated the keys; see same_server.lua.
-- PUBLISH uses pcall: the user may lack permission for it, and an error would not undo the earlier writes.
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
  -- Publish the number of free permits, which tells Redisson how many waiters to wake.
  if free > 0 then
    redis.pcall('publish', 'redisson_sc:' .. name, free)
  end
end
return 1
