-- Set the TTL of a write lock. If the writer also holds a read lock, the TTL is never shortened.
-- KEYS[1]  the lock's key
-- ARGV[1]  the owner
-- ARGV[2]  the new TTL in milliseconds, above 0
-- ARGV[3]  if given, the TTL may get shorter
-- reply    1 if renewed; 0 if the owner does not hold the write lock
-- include new_ttl.lua
if redis.call('hexists', KEYS[1], ARGV[1]) == 0 then
-- include not_held.lua
end
local may_shorten = ARGV[3] and redis.call('hlen', KEYS[1]) == 2
return redis.call('pexpire', KEYS[1], new_ttl_ms(ARGV[2], may_shorten))
