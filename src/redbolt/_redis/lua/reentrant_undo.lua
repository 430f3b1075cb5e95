-- Take a reentrant lock back from an owner, and wake those who wait for it.
-- KEYS[1] the lock's key   ARGV[1] the owner   reply: 1 deleted, 0 absent or somebody else's
-- What is written stays, also if this user may not publish: hence pcall.
-- include remove_owner.lua
if remove_owner(ARGV[1]) then
  local name = string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}'
  redis.pcall('publish', 'redisson_lock__channel:' .. name, 0)
  return 1
end
return 0
