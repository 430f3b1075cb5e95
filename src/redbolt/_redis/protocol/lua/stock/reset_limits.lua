-- Start a new sales period by clearing the purchase totals of all customers.
-- KEYS, ARGV  see include/call.lua
-- reply       "DONE"
-- Any of the common replies in include/receipts.lua is also possible.
-- include stock/include/call.lua
-- include stock/include/receipts.lua

local call = read_call()
local reply = check_call(call)
if reply then
  return reply
end

local mark, record_mark
if call.options.mark then
-- include stock/include/history.lua
  mark, record_mark = check_history(call)
end

local last = tonumber(redis.call('hget', call.bought, 'sale') or 0)
local sale = string.format('%d', math.max(now_ms(call), last + 1))

-- Test that the receipt can be written before deleting the totals, so that a rejected write changes nothing.
-- The test write stores the previous sequence number: delayed duplicates of earlier calls are still rejected,
-- and this call can be retried if UNLINK fails.
redis.call('set', KEYS[1], string.format('%d LATE', ARGV[1] - 1), 'PX', '600000')
redis.call('unlink', call.bought)
reply = store_reply('DONE' .. (mark or ''))
if record_mark then
  record_mark()
end
write('hset', call.bought, 'sale', sale)
log(call, 'reset_limits', '', '{}', '')
return reply
