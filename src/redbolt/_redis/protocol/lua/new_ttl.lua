-- Included by other scripts. Returns the TTL to give KEYS[1]: `ttl_ms`, or its present TTL if that is longer and
-- the write may not shorten it. A write that arrives late then does no harm.
-- The caller writes even an unchanged TTL, because WAIT covers only the writes of its own connection.
-- The key is no parameter, because some proxies refuse a script that names a key through a variable.
-- Redis 5 and 6 need replicate_commands() before a script can write after calling PTTL. Others may lack it.
pcall(redis.replicate_commands)
local function new_ttl_ms(ttl_ms, may_shorten)
  if may_shorten then
    return ttl_ms
  end
  -- A user who may not run PTTL gets `ttl_ms`, and so keeps its lock.
  local left_ms = tonumber(redis.pcall('pttl', KEYS[1])) or 0
  return left_ms > tonumber(ttl_ms) and left_ms or ttl_ms
end
