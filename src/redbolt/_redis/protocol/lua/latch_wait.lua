-- Check whether a latch is open, without writing anything.
-- KEYS[1]  the latch's key
-- ARGV[1]  a token (unused)
-- ARGV[2]  a TTL in milliseconds (unused)
-- reply    1 if the latch is open; 0 if its count is above 0
-- Redisson can store a count of 0, which also means that the latch is open.
local count = redis.call('get', KEYS[1])
return (not count or count == '0') and 1 or 0
