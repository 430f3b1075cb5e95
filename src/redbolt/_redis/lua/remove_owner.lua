-- Remove the only owner of the hash KEYS[1], and say whether it was there.
-- Kvrocks goes on reporting the TTL of a hash that HDEL has emptied, so waiters would take the lock for held.
-- Only Kvrocks, Redis 5 and Redis 6 have no acl_check_cmd.
local function remove_owner(owner)
  if not redis.acl_check_cmd and redis.pcall('hexists', KEYS[1], owner) == 1 and redis.pcall('del', KEYS[1]) == 1 then
    return true
  end
  return redis.call('hdel', KEYS[1], owner) == 1
end
