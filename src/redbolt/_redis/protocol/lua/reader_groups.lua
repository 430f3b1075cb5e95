-- Helpers for the read-write lock scripts. The hash `waiting` holds the reader groups that wait for a writer.
-- The hash `admitted` holds the groups that may enter before the next writer. See
-- _locks/redis/waiting/read_write_queues.py.
-- include same_server.lua
local is_moving = is_apart('', ':')
local name = string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}'
local waiting, admitted = name .. ':redbolt_readers_wait', name .. ':redbolt_readers_enter'
local function admit(group)
  redis.call('hset', admitted, group, 1)
  redis.call('pexpire', admitted, 500)
end
-- Return the TTL in milliseconds of a reader's timeout key; `hold` numbers the reader's nested acquires.
-- Return nil if a slot migration may have moved that key to another server.
local function reader_ttl_ms(reader, hold)
  local ttl_ms = (is_moving and redis.pcall or redis.call)('pttl', name .. ':' .. reader .. ':rwlock_timeout:' .. hold)
  return type(ttl_ms) == 'number' and (ttl_ms ~= -2 or not is_moving) and ttl_ms or nil
end
