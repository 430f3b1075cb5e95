-- Included by scripts that derive other keys from KEYS[1]. During a cluster slot migration, a derived key may
-- be on the other server. It would then appear to be missing, be created twice, or abort the script halfway.
-- `is_apart` detects this by passing both keys to one EXISTS, which a migrating server rejects unless it has
-- both. With a derived key that never exists, `is_apart` tells whether the slot is migrating at all.
local MOVING = {err = 'TRYAGAIN the slot is moving to another server'}
local function is_apart(prefix, suffix)
  local tagged = string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}'
  local reply = redis.pcall('exists', KEYS[1], prefix .. tagged .. suffix)
  return type(reply) == 'table' and (string.find(reply.err, 'non local key') or string.find(reply.err, 'rehashing'))
end
