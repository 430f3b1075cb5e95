-- Check the owner of a reentrant lock. Unlike a plain read, a script is never sent to a replica by a proxy.
-- KEYS[1]  the lock's key
-- ARGV[1]  the owner
-- reply    1 if the owner holds the lock; otherwise 0
if redis.pcall('hexists', KEYS[1], ARGV[1]) == 1 then
  return 1
end
return 0
