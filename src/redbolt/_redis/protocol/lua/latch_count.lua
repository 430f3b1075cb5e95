-- Initialize, decrement or read the count of a latch, in the format of Redisson's RCountDownLatch.
-- KEYS[1]  the latch's key
-- ARGV[1]  "set" (only if the latch does not exist), "down" or "get"
-- ARGV[2]  the count to set
-- reply    a status. "down" and "get" return the count. "set" returns 1 if it set the count, otherwise 0.
local key, channel = KEYS[1], 'redisson_countdownlatch__channel__{' .. KEYS[1] .. '}'
if ARGV[1] == 'set' then
  if redis.call('exists', key) == 1 then
    return redis.status_reply('0')
  end
  redis.call('set', key, ARGV[2])
  redis.pcall('publish', channel, 1)
  return redis.status_reply('1')
end
local count = redis.call('get', key) or '0'
if ARGV[1] == 'down' and (tonumber(count) or 0) > 0 then
  redis.call('decr', key)
  -- Read the count back as a string, because Lua would round a large number when formatting it.
  count = redis.call('get', key)
  if count == '0' then
    redis.call('del', key)
    redis.pcall('publish', channel, 0)
  end
end
return redis.status_reply(count)
