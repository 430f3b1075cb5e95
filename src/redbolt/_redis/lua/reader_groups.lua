-- The groups of readers that wait for a writer, and those that enter before the next one; see _waiting/readers.py.
-- include same_server.lua
if is_apart('', ':') then return MOVING end
local name = string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}'
local waiting, admitted = name .. ':redbolt_readers_wait', name .. ':redbolt_readers_enter'
local function admit(group)
  redis.call('hset', admitted, group, 1)
  redis.call('pexpire', admitted, 500)
end
