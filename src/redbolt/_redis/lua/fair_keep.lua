-- include now.lua
-- include fair_places.lua
-- Confirm the places of sleeping waiters in the queue of a fair lock.
-- KEYS[1] the lock's key   ARGV[1] the owners, a line each   ARGV[2] for how many milliseconds
-- reply: 1 done, 0 done, and one of them is the first, so it has to wake up
-- include same_server.lua
if is_apart('redisson_lock__channel:', '') then return MOVING end
local name = string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}'
local queue, places = 'redisson_lock_queue:' .. name, 'redisson_lock_timeout:' .. name
local by_owner, ends = ends_of_places(queue, places, tonumber(ARGV[2]))
local first, reply = redis.call('lindex', queue, 0), 1
for owner in string.gmatch(ARGV[1], '[^\n]+') do
  redis.call('zadd', places, 'XX', by_owner[owner] or ends, owner)
  if owner == first then
    reply = 0
  end
end
return reply
