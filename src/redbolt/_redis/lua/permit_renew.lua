-- include now.lua
-- Set for how much longer a permit is held.
-- KEYS[1] the semaphore's key   ARGV[1] the id of the permit   ARGV[2] milliseconds, above 0; 0 changes nothing
-- reply: 1 done, 0 it has ended
-- include same_server.lua
if is_apart('', ':timeout') then return MOVING end
local permits = (string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}') .. ':timeout'
local id = string.gsub(ARGV[1], '%x%x', function(digits) return string.char(tonumber(digits, 16)) end)
local ends = redis.call('zscore', permits, id)
if not ends or tonumber(ends) <= now then
  return 0
end
if ARGV[2] ~= '0' then
  redis.call('zrem', permits, '')  -- a server that is out of memory refuses ZADD as a first write
  redis.call('zadd', permits, now + ARGV[2], id)
end
return 1
