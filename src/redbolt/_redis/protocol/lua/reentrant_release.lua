-- Release a reentrant lock regardless of its hold count, and wake the waiters.
-- KEYS[1]  the lock's key
-- KEYS[2]  the lock's channel
-- KEYS[3]  the receipt: a key that records this release, so that a retry gets the same reply. Redisson calls
--          it the unlock latch.
-- ARGV[1]  the owner, whose name is never reused
-- ARGV[2]  the receipt's TTL in milliseconds
-- reply    1 if released; 0 if the lock is free or held by somebody else
-- PUBLISH may be denied to the user, and writing KEYS[3] may fail during a slot migration. Both commands use
-- pcall, because an error would not undo the release.
-- include remove_owner.lua
if remove_owner(ARGV[1]) then
  redis.pcall('publish', KEYS[2], '0')
  redis.pcall('set', KEYS[3], '1', 'PX', ARGV[2])
  return 1
end
return redis.pcall('exists', KEYS[3]) == 1 and 1 or 0
