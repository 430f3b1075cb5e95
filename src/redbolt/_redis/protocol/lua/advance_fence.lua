-- Raise a fence counter to the server's time in microseconds, if the counter is lower.
-- KEYS[1]  the counter
-- ARGV     none
-- reply    1, or 0 if the user lacks permission for TIME
--
-- Check the permission first, because every denied call would be recorded in the ACL log.
if redis.acl_check_cmd and not redis.acl_check_cmd('time') then return 0 end
local _ = redis.replicate_commands and redis.replicate_commands()
local time = redis.call('time')
local now = time[1] .. string.format('%06d', time[2])
-- Read the counter with INCR, because the ACL user of a FencedLock may lack permission for GET.
if redis.call('incr', KEYS[1]) < tonumber(now) then redis.call('set', KEYS[1], now) end
return 1
