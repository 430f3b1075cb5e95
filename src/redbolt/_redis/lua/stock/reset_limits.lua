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

-- Nothing is changed if the server refuses either command. This receipt stops only copies of earlier calls.
redis.call('set', KEYS[1], string.format('%d LATE', ARGV[1] - 1), 'PX', '600000')
redis.call('unlink', call.bought)
reply = answer('DONE')
write('hset', call.bought, 'sale', sale)
log(call, 'reset_limits', '', '{}', '')
return reply
