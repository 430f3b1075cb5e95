-- Set the TTL of a lock if its key still holds the token.
-- KEYS[1]  the lock's key
-- ARGV[1]  the token
-- ARGV[2]  the new TTL in milliseconds, above 0
-- reply    1 if the TTL was set; 0 if the lock is free or held by somebody else
if redis.call('get', KEYS[1]) == ARGV[1] then
  return redis.call('pexpire', KEYS[1], ARGV[2])
end
return 0
