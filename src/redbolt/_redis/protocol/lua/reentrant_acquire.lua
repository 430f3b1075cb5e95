-- Acquire a free reentrant lock with a hold count of 1.
-- KEYS[1]  the lock's key
-- ARGV[1]  the owner
-- ARGV[2]  the TTL in milliseconds
-- reply    1 if acquired; 0 if the lock is held
-- On Redis 7 and later, fails with an ACL error if the user lacks a permission that the release will need.
-- Numbers are passed to commands as strings, because Redis 7.0 is slow to convert them.
if redis.call('exists', KEYS[1]) == 1 then
  return 0
end
local is_allowed = redis.acl_check_cmd
if is_allowed then
  local name = string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}'
  if not is_allowed('publish', 'redisson_lock__channel:' .. name, '0') then
    return redis.error_reply('ERR ACL failure in script: this user may not publish to redisson_lock__channel:' .. name)
  end
  if not is_allowed('set', 'redisson_unlock_latch:' .. name .. ':1', '1') then
    return redis.error_reply('ERR ACL failure in script: this user may not write redisson_unlock_latch:' .. name .. ':*')
  end
  if not is_allowed('hdel', KEYS[1], ARGV[1]) then
    return redis.error_reply('ERR ACL failure in script: this user may not delete from hashes')
  end
end
redis.call('hset', KEYS[1], ARGV[1], '1')
redis.call('pexpire', KEYS[1], ARGV[2])
return 1
