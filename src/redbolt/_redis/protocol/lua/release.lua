-- Release a lock: delete its key if the key still holds the token.
-- KEYS[1]  the lock's key
-- ARGV[1]  the token
-- reply    1 if deleted; 0 if the lock is free or held by somebody else
if redis.call('get', KEYS[1]) == ARGV[1] then
  return redis.call('del', KEYS[1])
end
return 0
