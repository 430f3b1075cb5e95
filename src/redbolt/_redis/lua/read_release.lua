-- Have an owner read no longer. The last one wakes those who wait.
-- KEYS[1] the lock's key   ARGV[1] the owner, or a group that gives up   reply: 1 released, 0 absent or somebody else's
-- What is written stays, also if this user may not publish: hence pcall. While the slot moves, a key that is missing
-- may be on the other server, so it does not show that a reader is gone.
local key, owner = KEYS[1], ARGV[1]
-- include reader_groups.lua
if redis.call('hdel', key, owner) == 0 then
  redis.pcall('hdel', waiting, owner)
  redis.pcall('hdel', admitted, owner)
  return 0
end
local left = left_of(owner, 1)
redis.pcall('del', name .. ':' .. owner .. ':rwlock_timeout:1')
if redis.call('hlen', key) > 1 then
  -- Up to Redis 7.0, time goes on in a script, so the two that were set together may differ.
  if left and left + 100 < redis.call('pttl', key) or redis.call('hget', key, 'mode') == 'write' then
    return 1
  end
  -- A crowd that leaves together is not searched once for each of its readers.
  if redis.call('hlen', key) > 16
    and (is_moving or not redis.call('set', name .. ':redbolt_searched', 1, 'NX', 'PX', 250)) then
    return 1
  end
  -- This one had the longest lease: the lock lives as long as the longest of the others.
  local longest = 0
  local fields = redis.call('hgetall', key)
  for i = 1, #fields, 2 do
    local lease = fields[i] == 'mode' and 0 or -2
    for hold = 1, tonumber(fields[i + 1]) or 0 do
      local life = left_of(fields[i], hold)
      if not life then
        return 1
      end
      lease = math.max(lease, life)
    end
    if lease == -2 then
      redis.call('hdel', key, fields[i])  -- its owner is gone
    end
    longest = math.max(longest, lease)
  end
  if longest > 0 then
    redis.call('pexpire', key, longest)
    return 1
  end
end
redis.call('del', key)
redis.pcall('publish', 'redisson_rwlock:' .. name, 0)
return 1
