-- Check the token of a lock. Unlike a plain read, a script is never sent to a replica by a proxy.
-- KEYS[1]  the lock's key
-- ARGV[1]  the token
-- reply    1 if the key holds the token; otherwise 0
if redis.pcall('get', KEYS[1]) == ARGV[1] then
  return 1
end
return 0
