-- include now.lua
-- include fair_entry_expiry.lua
-- Refresh the queue entries of the sleeping waiters of a fair lock.
-- KEYS[1]  the lock's key
-- ARGV[1]  the owners, one per line
-- ARGV[2]  the entries' new lifetime in milliseconds
-- reply    "kept", followed by " first" if one of the owners is first in the queue, and by " lost" if one of
--          them has no queue entry
-- Fails with TRYAGAIN if a slot migration may have separated the keys; see same_server.lua.
-- include same_server.lua
if is_apart('redisson_lock__channel:', '') then return MOVING end
local name = string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}'
local queue, timeouts = 'redisson_lock_queue:' .. name, 'redisson_lock_timeout:' .. name
local by_owner, expiry = entry_expiries(queue, timeouts, tonumber(ARGV[2]))
local first, reply, scored = redis.call('lindex', queue, 0), 'kept', {}
for owner in string.gmatch(ARGV[1], '[^\n]+') do
  scored[#scored + 1] = by_owner[owner] or expiry
  scored[#scored + 1] = owner
  if owner == first then
    reply = 'kept first'
  end
end
if redis.call('zadd', timeouts, 'XX', 'CH', unpack(scored)) < #scored / 2 then
  for i = 2, #scored, 2 do
    if not redis.call('zscore', timeouts, scored[i]) then
      return reply .. ' lost'
    end
  end
end
return reply
