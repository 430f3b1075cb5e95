-- Hand off a lock: replace the old token with the new token, and set a new TTL.
-- KEYS[1]  the lock's key
-- ARGV[1]  the new token
-- ARGV[2]  the old token
-- ARGV[3]  the TTL in milliseconds, above 0
-- reply    1 if handed off; 0 if the lock is free or held by somebody else
if redis.call('get', KEYS[1]) == ARGV[2] then
  redis.call('set', KEYS[1], ARGV[1], 'PX', ARGV[3])
  return 1
end
return 0
