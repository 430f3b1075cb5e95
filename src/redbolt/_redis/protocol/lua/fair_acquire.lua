-- include now.lua
-- include fair_entry_expiry.lua
-- Acquire a fair lock (Redisson's RFairLock) with a hold count of 1, if the lock is free and no other owner
-- is ahead in the queue. Otherwise queue the owner, which must keep refreshing its queue entry.
-- KEYS[1]  the lock's key
-- ARGV[1]  the owner
-- ARGV[2]  how long the first waiter keeps its queue entry without a refresh, in milliseconds; 0 to try
--          without joining the queue
-- ARGV[3]  the lock's TTL in milliseconds
-- reply    1 if acquired; 0 if the lock is held or another waiter is ahead
-- Fails with TRYAGAIN if a slot migration may have separated the keys; see same_server.lua.
-- include same_server.lua
if is_apart('redisson_lock__channel:', '') then return MOVING end
local key, owner, entry_ttl_ms = KEYS[1], ARGV[1], tonumber(ARGV[2])
local name = string.find(key, '{', 1, true) and key or '{' .. key .. '}'
local queue, timeouts = 'redisson_lock_queue:' .. name, 'redisson_lock_timeout:' .. name
local is_free = redis.call('exists', key) == 0
local first = redis.call('lindex', queue, 0)
-- Drop expired entries from the front of the queue. If the lock is free, also limit how long the first waiter
-- has to acquire it.
while first and first ~= owner do
  local expiry = tonumber(redis.call('zscore', timeouts, first) or now)
  if expiry > now then
    if is_free and entry_ttl_ms > 0 and expiry > now + entry_ttl_ms then
      -- It is the first waiter's turn: its queue entry now expires after ARGV[2] milliseconds.
      redis.call('zadd', timeouts, now + entry_ttl_ms, first)
    end
    break
  end
  -- The first waiter's queue entry has expired, so remove that waiter.
  redis.call('zrem', timeouts, first)
  redis.call('lpop', queue)
  first = redis.call('lindex', queue, 0)
  if is_free and first and first ~= owner then
    redis.pcall('publish', 'redisson_lock__channel:' .. name .. ':' .. first, 0)
  end
end
if is_free and (not first or first == owner) then
  if first then
    redis.call('zrem', timeouts, owner)
    redis.call('lpop', queue)
  end
  redis.call('hset', key, owner, 1)
  redis.call('pexpire', key, ARGV[3])
  return 1
end
if entry_ttl_ms > 0 then
  local _, expiry = entry_expiries(queue, timeouts, entry_ttl_ms, owner)
  if redis.call('zadd', timeouts, expiry, owner) == 1 then
    redis.call('rpush', queue, owner)
  end
end
return 0
