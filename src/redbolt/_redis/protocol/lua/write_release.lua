-- Release a write lock, admit the waiting reader groups, and wake the waiters. If the writer also holds a
-- read lock, the lock switches to read mode and gets the TTL of that read lease.
-- KEYS[1]  the lock's key
-- ARGV[1]  the owner
-- reply    1 if released; 0 if the lock is free or held by somebody else
-- PUBLISH uses pcall: the user may lack permission for it, and an error would not undo the earlier writes.
-- During a slot migration, no reader group is admitted, because the groups' keys may be on the other server.
local key = KEYS[1]
-- include reader_groups.lua
if redis.call('hdel', key, ARGV[1]) == 0 then
  return 0
end
if redis.call('hlen', key) > 1 then
  redis.call('hset', key, 'mode', 'read')
  local longest, fields = 0, redis.call('hgetall', key)
  for i = 1, #fields, 2 do
    for hold = 1, tonumber(fields[i + 1]) or 0 do
      longest = math.max(longest, reader_ttl_ms(fields[i], hold) or redis.call('pttl', key))
    end
  end
  if longest > 0 then
    redis.call('pexpire', key, longest)
  end
else
  redis.call('del', key)
end
for _, group in ipairs(is_moving and {} or redis.call('hkeys', waiting)) do
  admit(group)
  redis.call('hdel', waiting, group)
end
redis.pcall('publish', 'redisson_rwlock:' .. name, 1)
return 1
