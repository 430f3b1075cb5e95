-- include now.lua
-- Release a fair lock regardless of its hold count, or remove the owner from the queue. Then wake the first
-- waiter if the lock is free.
-- KEYS[1]  the lock's key
-- ARGV[1]  the owner, whose name is never reused. If empty, release the lock whoever holds it; a key of
--          another type then causes an error.
-- ARGV[2]  0 if the owner has no queue entry
-- reply    1 if released; 0 if the lock is free or held by somebody else
-- During a slot migration, an attempt to leave the queue fails with TRYAGAIN; see same_server.lua.
-- PUBLISH uses pcall: the user may lack permission for it, and an error would not undo the earlier writes.
-- include same_server.lua
local is_moving = is_apart('redisson_lock__channel:', '')
local name = string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}'
local released
if ARGV[1] == '' then
  released = redis.call('hlen', KEYS[1]) > 0 and redis.call('del', KEYS[1]) or 0
else
  released = redis.pcall('hdel', KEYS[1], ARGV[1])
  if type(released) == 'table' then
    if not string.find(released.err, 'WRONGTYPE', 1, true) then
      return released
    end
    released = 0 -- a key of another type has the name, but the owner must still leave the queue
  end
end
local queue, timeouts = 'redisson_lock_queue:' .. name, 'redisson_lock_timeout:' .. name
local channel = 'redisson_lock__channel:' .. name .. ':'
-- During a slot migration, the queue's two keys may be on different servers. Leave them unchanged, and only
-- try to wake the first waiter.
if is_moving then
  local first = released == 1 and redis.pcall('lindex', queue, 0)
  if type(first) == 'string' then
    redis.pcall('publish', channel .. first, 0)
  end
  return released == 0 and ARGV[2] ~= '0' and MOVING or released
end
if redis.call('zrem', timeouts, ARGV[1]) == 1 then
  redis.call('lrem', queue, 1, ARGV[1])
end
if redis.call('exists', KEYS[1]) == 0 then
  local first = redis.call('lindex', queue, 0)
  -- Drop expired entries from the front of the queue.
  while first and tonumber(redis.call('zscore', timeouts, first) or now) <= now do
    redis.call('zrem', timeouts, first)
    redis.call('lpop', queue)
    first = redis.call('lindex', queue, 0)
  end
  if first and redis.pcall('publish', channel .. first, 0) == 0 and string.find(first, '@', 1, true) then
    -- Nobody received the message, so this redbolt waiter may be dead. Wake the first Redisson waiter behind
    -- it, which would otherwise sleep until the released lease was due to expire.
    local latest = redis.call('zrange', timeouts, -1, -1, 'WITHSCORES')[2]
    -- Scan only if a Redisson waiter has joined the queue. Otherwise every entry expires within 3 seconds.
    if tonumber(latest) > now + 3000 then
      for _, other in ipairs(redis.call('lrange', queue, 1, 1000)) do
        if not string.find(other, '@', 1, true) then
          redis.pcall('publish', channel .. other, 0)
          break
        end
      end
    end
  end
end
return released
