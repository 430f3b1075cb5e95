-- Remove the only owner from the hash KEYS[1]. Returns whether that owner held the lock.
-- Kvrocks still reports a TTL for a hash that HDEL has emptied, so waiters would think that the lock is held.
-- Therefore use DEL on servers without acl_check_cmd, which are only Kvrocks, Redis 5 and Redis 6.
local function remove_owner(owner)
  if not redis.acl_check_cmd and redis.pcall('hexists', KEYS[1], owner) == 1 and redis.pcall('del', KEYS[1]) == 1 then
    return true
  end
  return redis.call('hdel', KEYS[1], owner) == 1
end
