-- The `count` of article i, or false if its key holds something else or an inexact number; and the `state` of its holds.
local count = redis.pcall('get', KEYS[6 + i]) or '0'
count = type(count) == 'string' and (count == '0' or match(count, '^%-?[1-9]%d*$')) and tonumber(count)
count = count and count < 9e15 and count > -9e15 and count
local state = call('hget', ARTICLES, ARGV[3 + 2 * i])
T = T or state and tools()
