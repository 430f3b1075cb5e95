-- For scripts that derive further keys from KEYS[1]. While a slot of a cluster moves, such a key may be on the other
-- server: it would read as missing, be created twice, or stop the script halfway. So the script first asks for both keys
-- at once, which a server with a moving slot refuses unless it has both. With a key that never exists, this tells
-- whether the slot moves.
local MOVING = {err = 'TRYAGAIN the slot is moving to another server'}
local function is_apart(prefix, suffix)
  local tagged = string.find(KEYS[1], '{', 1, true) and KEYS[1] or '{' .. KEYS[1] .. '}'
  local reply = redis.pcall('exists', KEYS[1], prefix .. tagged .. suffix)
  return type(reply) == 'table' and (string.find(reply.err, 'non local key') or string.find(reply.err, 'rehashing'))
end
