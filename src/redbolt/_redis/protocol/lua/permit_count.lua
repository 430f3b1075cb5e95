-- include now.lua
-- Count the free permits of a semaphore, and optionally change its total number of permits.
-- KEYS[1]  the semaphore's key
-- ARGV[1]  the new total, including held permits; empty to only count; or "idle" to delete the counter if the
--          next acquire would recreate it with the same value
-- ARGV[2]  the total number of permits, used if the semaphore is not initialized
-- reply    a status with the number of free permits, or "no number" if the key holds other text
-- Fails with TRYAGAIN if a slot migration may have separated the keys; see same_server.lua.
-- include same_server.lua
if is_apart('', ':timeout') then return MOVING end
local name = string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}'
local free = redis.call('get', KEYS[1]) or ARGV[2] - redis.call('zcard', name .. ':timeout')
if not tonumber(free) then
  return redis.status_reply('no number')
end
-- If no permit is free and none is held, the server has evicted the set of held permits. Count all as free.
if redis.call('zcard', name .. ':timeout') == 0 and tonumber(free) < 1 then
  free = ARGV[2]
end
free = free + redis.call('zcount', name .. ':timeout', 0, now)
if ARGV[1] == 'idle' then
  if free == tonumber(ARGV[2]) and redis.call('zcard', name .. ':timeout') == 0 then
    redis.call('pexpire', KEYS[1], 0)
  end
elseif ARGV[1] ~= '' then
  redis.call('zremrangebyscore', name .. ':timeout', 0, now)
  free = ARGV[1] - redis.call('zcard', name .. ':timeout')
  redis.call('incrby', KEYS[1], free - (redis.call('get', KEYS[1]) or 0))
  -- Publish the number of free permits, which tells Redisson how many waiters to wake.
  if free > 0 then
    redis.pcall('publish', 'redisson_sc:' .. name, free)
  end
end
return redis.status_reply(tostring(free))
