-- Undo the acquire of a reentrant lock: remove the owner, and wake the waiters.
-- KEYS[1]  the lock's key
-- ARGV[1]  the owner
-- reply    1 if deleted; 0 if the lock is free or held by somebody else
-- PUBLISH uses pcall: the user may lack permission for it, and an error would not undo the earlier writes.
-- include remove_owner.lua
if remove_owner(ARGV[1]) then
  local name = string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}'
  redis.pcall('publish', 'redisson_lock__channel:' .. name, 0)
  return 1
end
return 0
