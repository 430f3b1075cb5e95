-- Set the TTL of a lock if its key still holds the token.
-- KEYS[1]  the lock's key
-- ARGV[1]  the token
-- ARGV[2]  the new TTL in milliseconds, above 0
-- ARGV[3]  if given, the TTL may get shorter
-- reply    1 if renewed; 0 if the lock is free or held by somebody else
-- include new_ttl.lua
if redis.call('get', KEYS[1]) == ARGV[1] then
  return redis.call('pexpire', KEYS[1], new_ttl_ms(ARGV[2], ARGV[3]))
end
-- include not_held.lua
