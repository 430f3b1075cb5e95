-- Take a number of permits from a plain count, as Redisson's RSemaphore keeps it.
-- KEYS[1] the semaphore's key   ARGV[1] a token   ARGV[2] how many   ARGV[3] for how many milliseconds count_undo can give
-- them back   reply: 1 taken, 0 there are not so many, or nobody has said yet how many there are
-- include same_server.lua
if is_apart('redbolt_taken:', ':') then return MOVING end
local key = KEYS[1]
local free = redis.call('type', key).ok == 'string' and tonumber(redis.call('get', key)) or 0
if free < tonumber(ARGV[2]) then
  return 0
end
local name = string.find(key, '{', 1, true) and key or '{' .. key .. '}'
redis.call('set', 'redbolt_taken:' .. name .. ':' .. ARGV[1], ARGV[2], 'PX', ARGV[3])
redis.call('decrby', key, ARGV[2])
return 1
