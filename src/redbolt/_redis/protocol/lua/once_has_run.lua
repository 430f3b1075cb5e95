-- include now.lua
-- Check whether a periodic job has already run in this period.
-- KEYS[1]  the run record; see once_acquire.lua
-- ARGV[1]  the maximum time until the next run, in milliseconds; a record that lies further ahead is ignored
-- ARGV[2]  for a cron job, the time that the caller read, which is used as the current time; otherwise empty
-- reply    1 if the job has already run; 0 if it may run now
local earliest_start = tonumber(string.match(redis.call('get', KEYS[1]) or '', '^%d+'))
return earliest_start and (tonumber(ARGV[2]) or now) < earliest_start
  and earliest_start - now <= tonumber(ARGV[1]) and 1 or 0
