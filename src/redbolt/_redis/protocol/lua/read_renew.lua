-- Set the TTL of a reader's lease, and make the lock's TTL at least as long.
-- KEYS[1]  the lock's key
-- ARGV[1]  the owner
-- ARGV[2]  the new TTL in milliseconds, above 0
-- ARGV[3]  if given, the reader's TTL may get shorter
-- reply    1 if renewed; 0 if the owner does not hold a read lock
-- Fails with TRYAGAIN if a slot migration may have separated the keys; see same_server.lua.
-- include same_server.lua
if is_apart('', ':' .. ARGV[1] .. ':rwlock_timeout:1') then return MOVING end
local key, owner = KEYS[1], ARGV[1]
local name = string.find(key, '{', 1, true) and key or '{' .. key .. '}'
if redis.call('hexists', key, owner) == 0 then
-- include not_held.lua
end
local own_key = name .. ':' .. owner .. ':rwlock_timeout:1'
local kept_ms = ARGV[3] and 0 or redis.call('pttl', own_key)
-- Try PEXPIRE first: an out-of-memory server rejects SET only if it is the script's first write.
if redis.call('pexpire', own_key, kept_ms > tonumber(ARGV[2]) and kept_ms or ARGV[2]) == 0 then
  redis.call('set', own_key, 1, 'PX', ARGV[2])
end
if redis.call('pttl', key) < tonumber(ARGV[2]) then
  redis.call('pexpire', key, ARGV[2])
end
return 1
