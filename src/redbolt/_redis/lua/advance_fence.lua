-- Raise a fence counter to the server's time in microseconds, if it is lower.
-- KEYS[1] the counter   reply: 1, or 0 if the user may not call TIME
-- Asking first keeps each attempt of such a user out of the ACL log.
if redis.acl_check_cmd and not redis.acl_check_cmd('time') then return 0 end
local _ = redis.replicate_commands and redis.replicate_commands()
local time = redis.call('time')
local now = time[1] .. string.format('%06d', time[2])
-- INCR reads the counter: the user of a FencedLock has no right to GET.
if redis.call('incr', KEYS[1]) < tonumber(now) then redis.call('set', KEYS[1], now) end
return 1
