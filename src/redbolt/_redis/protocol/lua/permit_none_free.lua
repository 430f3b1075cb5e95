-- include now.lua
-- Check whether a semaphore has no free permits.
-- KEYS[1]  the semaphore's key
-- ARGV     none
-- reply    1 if no permit is free, or a lock uses the key; 0 if a permit is free, or the semaphore is not
--          initialized
-- Fails with TRYAGAIN if a slot migration may have separated the keys; see same_server.lua.
-- include same_server.lua
if is_apart('', ':timeout') then return MOVING end
local key_type = redis.call('type', KEYS[1]).ok
if key_type == 'none' then
  return 0
end
local free = key_type == 'string' and tonumber(redis.call('get', KEYS[1]))
local name = string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}'
if free and redis.call('zcard', name .. ':timeout') == 0 then
  return 0
end
return free and free + redis.call('zcount', name .. ':timeout', 0, now) > 0 and 0 or 1
