-- Have readers that come later wait, because a writer waits.
-- KEYS[1] the lock's key   ARGV[1] for how many milliseconds   reply: 1 done, 0 nobody reads
-- include reader_groups.lua
if is_moving then return MOVING end
local is_read = redis.call('type', KEYS[1]).ok == 'hash' and redis.call('hget', KEYS[1], 'mode') == 'read'
if not is_read and redis.call('exists', admitted) == 0 then
  return 0
end
redis.call('set', 'redbolt_writer_waits:' .. name, 1, 'PX', ARGV[1])
return 1
