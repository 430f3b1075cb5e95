-- Hand off a reentrant lock to a new owner, with a hold count of 1.
-- KEYS[1]  the lock's key
-- ARGV[1]  the new owner
-- ARGV[2]  the old owner
-- ARGV[3]  the TTL in milliseconds, above 0
-- reply    1 if handed off; 0 if the old owner does not hold the lock
if redis.call('hexists', KEYS[1], ARGV[2]) == 0 then
  return 0
end
-- Add the new owner first, so that the key never disappears. During a slot migration, the server would refuse
-- to recreate it.
redis.call('hset', KEYS[1], ARGV[1], 1)
redis.call('hdel', KEYS[1], ARGV[2])
redis.call('pexpire', KEYS[1], ARGV[3])
return 1
