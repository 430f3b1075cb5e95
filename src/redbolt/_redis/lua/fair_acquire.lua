-- include now.lua
-- include fair_places.lua
-- Take a free reentrant lock for an owner, once, if it is the first in the queue of Redisson's RFairLock. Else it gets
-- a place there, which it keeps as long as it comes back.
-- KEYS[1] the lock's key   ARGV[1] the owner   ARGV[2] for how many milliseconds the first one may stay away, or 0 for no
-- place   ARGV[3] milliseconds   reply: 1 taken, 0 somebody holds it or goes first
-- include same_server.lua
if is_apart('redisson_lock__channel:', '') then return MOVING end
local key, owner, patience = KEYS[1], ARGV[1], tonumber(ARGV[2])
local name = string.find(key, '{', 1, true) and key or '{' .. key .. '}'
local queue, places = 'redisson_lock_queue:' .. name, 'redisson_lock_timeout:' .. name
local free = redis.call('exists', key) == 0
local first = redis.call('lindex', queue, 0)
while first and first ~= owner do
  local ends = tonumber(redis.call('zscore', places, first) or now)
  if ends > now then
    if free and patience > 0 and ends > now + patience then
      redis.call('zadd', places, now + patience, first)  -- it is its turn
    end
    break
  end
  redis.call('zrem', places, first)  -- it is gone
  redis.call('lpop', queue)
  first = redis.call('lindex', queue, 0)
  if free and first and first ~= owner then
    redis.pcall('publish', 'redisson_lock__channel:' .. name .. ':' .. first, 0)
  end
end
if free and (not first or first == owner) then
  if first then
    redis.call('zrem', places, owner)
    redis.call('lpop', queue)
  end
  redis.call('hset', key, owner, 1)
  redis.call('pexpire', key, ARGV[3])
  return 1
end
if patience > 0 then
  local _, ends = ends_of_places(queue, places, patience, owner)
  if redis.call('zadd', places, ends, owner) == 1 then
    redis.call('rpush', queue, owner)
  end
end
return 0
