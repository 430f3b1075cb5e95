-- Tell whether the server is Kvrocks.
-- KEYS[1]  unused; a proxy routes the script by it
-- reply    1 on Kvrocks; otherwise 0
-- Only Kvrocks, Redis 5 and Redis 6 lack acl_check_cmd. Other servers get no INFO, whose refusal would show in ACL LOG.
if redis.acl_check_cmd then return 0 end
local info = redis.pcall('info', 'server')
return type(info) == 'string' and info:find('kvrocks_version:') and 1 or 0
