-- Clean up after a hand-off: delete the key if it holds either the new token or the old token.
-- KEYS[1]  the lock's key
-- ARGV[1]  the new token
-- ARGV[2]  the old token
-- reply    1 if deleted; 0 if the lock is free or held by somebody else
local held = redis.call('get', KEYS[1])
if held == ARGV[1] or held == ARGV[2] then
  return redis.call('del', KEYS[1])
end
return 0
