-- include now.lua
-- Ask whether a job that runs once in a period has run in this one.
-- KEYS[1] what is remembered; see once_acquire   ARGV[1] how long a job may rest, in milliseconds
-- ARGV[2] the time by which the caller chose a scheduled run; empty for a plain period
-- reply: 1 it has, 0 it may run
local free = tonumber(string.match(redis.call('get', KEYS[1]) or '', '^%d+'))
return free and (tonumber(ARGV[2]) or now) < free and free - now <= tonumber(ARGV[1]) and 1 or 0
