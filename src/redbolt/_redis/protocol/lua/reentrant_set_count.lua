-- Set the hold count and the TTL of a reentrant lock.
-- KEYS[1]  the lock's key
-- ARGV[1]  the owner
-- ARGV[2]  the new TTL in milliseconds, above 0
-- ARGV[3]  the new hold count, above 0
-- ARGV[4]  if given, the TTL may get shorter
-- reply    1 on success; 0 if the owner does not hold the lock
-- include new_ttl.lua
if redis.call('hexists', KEYS[1], ARGV[1]) == 0 then
-- include not_held.lua
end
-- Run PEXPIRE first: an out-of-memory server rejects HSET only if it is the script's first write.
redis.call('pexpire', KEYS[1], new_ttl_ms(ARGV[2], ARGV[4]))
redis.call('hset', KEYS[1], ARGV[1], ARGV[3])
return 1
