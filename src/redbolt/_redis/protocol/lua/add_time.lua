-- Add to or replace the TTL of a lock, if the key holds the token and has a TTL.
-- KEYS[1]  the lock's key
-- ARGV[1]  the token
-- ARGV[2]  the time in milliseconds
-- ARGV[3]  1 to replace the TTL with that time, 0 to add the time to the TTL
-- ARGV[4]  1 to delete the key if the new TTL is 0 or less; otherwise such a TTL leaves the key unchanged
-- reply    1 on success; 0 if the key is missing, holds another token or never expires
if redis.call('get', KEYS[1]) ~= ARGV[1] then
  return 0
end
local ttl_ms = redis.call('pttl', KEYS[1])
if ttl_ms < 0 then
  return 0
end
if ARGV[3] == '1' then
  ttl_ms = 0
end
if ttl_ms + ARGV[2] > 0 or ARGV[4] == '1' then
  redis.call('pexpire', KEYS[1], ttl_ms + ARGV[2])
end
return 1
