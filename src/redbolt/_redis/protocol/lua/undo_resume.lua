-- Clean up after a failed resume: give the lock back to the old token, so that the resume can be retried.
-- KEYS[1]  the lock's key
-- ARGV[1]  the new token
-- ARGV[2]  the old token
-- reply    1 if the new token was removed; 0 if the lock is free or held by somebody else
if redis.call('get', KEYS[1]) ~= ARGV[1] then
  return 0
end
-- Redis 5 has no KEEPTTL, and a full server refuses SET.
if redis.pcall('set', KEYS[1], ARGV[2], 'KEEPTTL').err then
  redis.call('del', KEYS[1])
end
return 1
