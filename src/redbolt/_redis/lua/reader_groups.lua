-- The groups of readers that wait for a writer, and those that enter before the next one; see _waiting/readers.py.
-- include same_server.lua
local is_moving = is_apart('', ':')
local name = string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}'
local waiting, admitted = name .. ':redbolt_readers_wait', name .. ':redbolt_readers_enter'
local function admit(group)
  redis.call('hset', admitted, group, 1)
  redis.call('pexpire', admitted, 500)
end
-- The milliseconds that are left of a reader's hold; nil if its key may be on the other server of a moving slot.
local function left_of(reader, hold)
  local left = (is_moving and redis.pcall or redis.call)('pttl', name .. ':' .. reader .. ':rwlock_timeout:' .. hold)
  return type(left) == 'number' and (left ~= -2 or not is_moving) and left or nil
end
