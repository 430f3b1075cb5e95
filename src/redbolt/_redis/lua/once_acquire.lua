-- include now.lua
-- Acquire the lock of a job that runs once in a period, unless it has run in this one.
-- KEYS[1] the lock   KEYS[2] what is remembered of the last run: from when on the job may run, and when it is due, both
-- in milliseconds since 1970   ARGV[1] token   and in milliseconds: ARGV[2] how long a job may rest   ARGV[3] the lease
-- ARGV[4] the time by which the caller chose a scheduled run; empty for a plain period
-- reply: 1 acquired, 0 it runs, or has run
-- A variable as the key, as in once_release: a proxy that refuses that script has to refuse this one, before the job runs.
local record = KEYS[2]
local free = tonumber(string.match(redis.call('get', record) or '', '^%d+'))
-- Further ahead than a job may rest: the clock of the server was set back.
if free and (tonumber(ARGV[4]) or now) < free and free - now <= tonumber(ARGV[2]) then
  return 0
end
return redis.call('set', KEYS[1], ARGV[1], 'nx', 'px', ARGV[3]) and 1 or 0
