-- Included by renewals, in the branch that finds no token. Returns 0, or the READONLY error of a replica: a
-- demoted primary may only be behind the new one. The TTL is invalid, so that this write never changes a key.
-- In fakeredis, `err` is no string.
local reply = redis.pcall('pexpire', KEYS[1], '')
return type(reply) == 'table' and string.find(tostring(reply.err), 'READONLY') and reply or 0
