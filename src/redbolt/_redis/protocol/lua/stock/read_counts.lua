-- Read the available counts of items. Goods in expired reservations count as available.
-- KEYS, ARGV  see include/call.lua
-- options     with_reserved: follow each count with the item's reserved quantity
-- reply       "DONE numbers", or "BAD i" if the key of item i does not hold a count
-- include stock/include/call.lua
-- include stock/include/members.lua
-- include stock/include/expiry_metadata.lua
-- include stock/include/quantities.lua

local call = read_call()
local numbers = {'DONE'}
for i, line in ipairs(call.lines) do
  local article = line.article
  local count = read_count(line.key)
  if not count then
    return 'BAD ' .. i
  end

  local since, powers = state_of(call, article, redis.call('hget', call.states, article) or '0 0')
  count = count + expired(call, article, since, powers)
  numbers[#numbers + 1] = string.format('%d', available(call, article, count))
  if call.options.with_reserved then
    numbers[#numbers + 1] = string.format('%d', reserved(call, '', article, since, powers))
  end
end
return table.concat(numbers, ' ')
