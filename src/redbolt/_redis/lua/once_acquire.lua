-- include now.lua
-- Acquire the lock of a periodic job, unless the job has already run in this period.
-- KEYS[1]  the lock's key
-- KEYS[2]  the run record, which holds two Unix times in milliseconds: the earliest time at which the job may
--          run again, and the time at which it is due
-- ARGV[1]  the token
-- ARGV[2]  the longest time for which a record may block the job, in milliseconds
-- ARGV[3]  the lock's TTL in milliseconds
-- ARGV[4]  for a cron schedule, the time that the caller used to select the scheduled run; otherwise empty
-- reply    1 if acquired; 0 if the job is running or has already run
--
-- Some proxies reject a script that passes a key through a variable, as once_release.lua does. Use a variable
-- here too, so that such a proxy fails the acquire instead of the release after the job has run.
local record = KEYS[2]
local free = tonumber(string.match(redis.call('get', record) or '', '^%d+'))
-- Ignore a record that is more than ARGV[2] in the future: it means that the server's clock was set back.
if free and (tonumber(ARGV[4]) or now) < free and free - now <= tonumber(ARGV[2]) then
  return 0
end
return redis.call('set', KEYS[1], ARGV[1], 'nx', 'px', ARGV[3]) and 1 or 0
