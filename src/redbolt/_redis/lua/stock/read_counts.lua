-- Read counts, with the goods of expired reservations. See include/call.lua for the keys and arguments.
-- options  with_reserved: each count is followed by what is reserved
-- reply    "DONE numbers", or "BAD i" if the key of article i holds no count
-- include stock/include/call.lua
-- include stock/include/members.lua
-- include stock/include/states.lua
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
  numbers[#numbers + 1] = string.format('%d', for_sale(call, article, count))
  if call.options.with_reserved then
    numbers[#numbers + 1] = string.format('%d', reserved(call, '', article, since, powers))
  end
end
return table.concat(numbers, ' ')
