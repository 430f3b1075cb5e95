-- Begin a new sale, in which no customer has bought anything. See include/call.lua for the keys and arguments.
-- reply  DONE, or as in include/receipts.lua
-- include stock/include/call.lua
-- include stock/include/receipts.lua

local call = read_call()
local reply = check_call(call)
if reply then
  return reply
end

local last = tonumber(redis.call('hget', call.bought, 'sale') or 0)
local sale = string.format('%d', math.max(now_ms(call), last + 1))

-- This is the first write, so nothing is changed if it is not permitted.
redis.call('unlink', call.bought)
reply = answer('DONE')
write('hset', call.bought, 'sale', sale)
log(call, 'reset_limits', '', '{}', '')
return reply
