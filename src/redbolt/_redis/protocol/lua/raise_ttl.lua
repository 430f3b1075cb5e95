-- Raise the TTL of a key. A longer TTL is kept.
-- KEYS[1]  the key
-- ARGV[1]  the least TTL in milliseconds, above 0
-- reply    1 on success; 0 if the key is missing
-- include new_ttl.lua
return redis.call('pexpire', KEYS[1], new_ttl_ms(ARGV[1]))
