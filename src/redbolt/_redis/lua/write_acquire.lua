-- Let an owner write, if nobody reads or writes, and no readers are about to enter.
-- KEYS[1] the lock's key   ARGV[1] the owner   ARGV[2] milliseconds   reply: 1 acquired, 0 somebody holds the lock
local key = KEYS[1]
-- include reader_groups.lua
if is_moving then return MOVING end
if redis.call('exists', key) == 1 or redis.call('exists', admitted) == 1 then
  return 0
end
redis.call('hset', key, 'mode', 'write', ARGV[1], 1)
redis.call('pexpire', key, ARGV[2])
redis.call('del', 'redbolt_writer_waits:' .. name)
return 1
