-- Included by other scripts. Sets `now` to the server's Unix time in milliseconds.
-- Redis 5 and 6 need replicate_commands() before a script can write after calling TIME.
local _ = redis.replicate_commands and redis.replicate_commands()
local time = redis.call('time')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
