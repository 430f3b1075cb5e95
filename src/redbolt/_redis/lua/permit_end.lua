-- include now.lua
-- Set when a permit ends, without the semaphore's counter. The next acquire counts one that has ended as free.
-- KEYS[1] the ends of the permits   ARGV[1] the id of the permit   ARGV[2] milliseconds from now; 0 changes nothing, and
-- below 0 it ends at once   ARGV[3] the channel   reply: 1 done, 0 it had ended
local id = string.gsub(ARGV[1], '%x%x', function(digits) return string.char(tonumber(digits, 16)) end)
local ends = redis.call('zscore', KEYS[1], id)
if not ends or tonumber(ends) <= now then
  return 0
end
local length = tonumber(ARGV[2])
redis.call('zrem', KEYS[1], '')  -- a server that is out of memory refuses ZADD as a first write
if length > 0 then
  redis.call('zadd', KEYS[1], now + length, id)
elseif length < 0 then
  redis.call('zadd', KEYS[1], 0, id)
  redis.pcall('publish', ARGV[3], 1)
end
return 1
