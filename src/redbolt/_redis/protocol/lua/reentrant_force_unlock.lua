-- Release a reentrant lock whoever holds it, and wake the waiters.
-- KEYS[1]  the lock's key; a key of another type causes an error
-- KEYS[2]  the lock's channel
-- ARGV     none
-- reply    1 if deleted; 0 if the lock is free
-- PUBLISH uses pcall: the user may lack permission for it, and an error would not undo the earlier writes.
if redis.call('hlen', KEYS[1]) == 0 then
  return 0
end
redis.call('del', KEYS[1])
redis.pcall('publish', KEYS[2], 0)
return 1
