-- Release a read-write lock that is held in the given mode, whoever holds it, and wake the waiters.
-- KEYS[1]  the lock's key; a key of another type causes an error
-- ARGV[1]  the mode, "read" or "write"
-- reply    1 if deleted; 0 if the lock is free or held in the other mode
-- PUBLISH uses pcall: the user may lack permission for it, and an error would not undo the earlier writes.
local key = KEYS[1]
if redis.call('hget', key, 'mode') ~= ARGV[1] then
  return 0
end
redis.call('del', key)
local name = string.find(key, '{', 1, true) and key or '{' .. key .. '}'
redis.pcall('publish', 'redisson_rwlock:' .. name, ARGV[1] == 'write' and 1 or 0)
return 1
