-- Clean up after a hand-off of a reentrant lock: release it if either owner holds it, and wake the waiters.
-- KEYS[1]  the lock's key
-- KEYS[2]  the lock's channel
-- ARGV[1]  the new owner
-- ARGV[2]  the old owner
-- reply    1 if deleted; 0 if the lock is free or held by somebody else
-- PUBLISH uses pcall: the user may lack permission for it, and an error would not undo the earlier writes.
-- include remove_owner.lua
if remove_owner(ARGV[1]) or remove_owner(ARGV[2]) then
  redis.pcall('publish', KEYS[2], 0)
  return 1
end
return 0
