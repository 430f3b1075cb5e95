-- Initialize, add to or read a plain counter of permits.
-- KEYS[1]  the semaphore's key
-- ARGV[1]  "set" (only if the counter does not exist), "add" or "get"
-- ARGV[2]  the number to set or add
-- reply    a status. "add" and "get" return the count. "set" returns 1 if it set the counter, otherwise 0.
--          "add" returns "no number" if the key holds other text.
local key = KEYS[1]
local name = string.find(key, '{', 1, true) and key or '{' .. key .. '}'
if ARGV[1] == 'get' then
  return redis.status_reply(tostring(redis.call('get', key) or 0))
end
if ARGV[1] == 'set' and redis.call('exists', key) == 1 then
  return redis.status_reply('0')
end
if not tonumber(redis.call('get', key) or 0) then
  return redis.status_reply('no number')
end
local free = redis.call('incrby', key, ARGV[2])
-- Publish the number of free permits, which tells Redisson how many waiters to wake.
if free > 0 then
  redis.pcall('publish', 'redisson_sc:' .. name, free)
end
return redis.status_reply(ARGV[1] == 'set' and '1' or tostring(free))
