-- Raise the TTL of a reentrant lock, regardless of its hold count. A longer TTL is kept.
-- KEYS[1]  the lock's key
-- ARGV[1]  the owner
-- ARGV[2]  the least TTL in milliseconds, above 0
-- reply    1 if renewed; 0 if the owner does not hold the lock
-- include new_ttl.lua
if redis.call('hexists', KEYS[1], ARGV[1]) == 0 then
-- include not_held.lua
end
return redis.call('pexpire', KEYS[1], new_ttl_ms(ARGV[2]))
