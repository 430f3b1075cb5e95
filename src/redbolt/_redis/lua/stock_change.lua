-- include stock.lua
-- Add a cart, take all of it, or with a time to live reserve it. The script that includes this defines `sign`.
-- reply: "DONE counts"; "FULL i" if count i would be too large; "SHORT counts" or "LIMIT rooms", in which some number is
-- negative; or as `repeated` says
T = (ttl ~= '' or customer ~= '' or LOG ~= HOLDS) and tools()
local state = sign > 0 and 'added' or ttl == '' and 'taken' or 'reserved confirmed'
local record = id ~= '' and call('get', ORDER)
if record then
  return answer((T or tools()).repeated(record, state))
end
-- include stock_counts.lua
if customer ~= '' then
  local rooms = {}
  for i = 1, size do
    rooms[i] = format('%d', (tonumber(limit) or 2 ^ 62) - ARGV[4 + 2 * i] - T.share(ARGV[3 + 2 * i]))
  end
  rooms = table.concat(rooms, ' ')
  if string.find(rooms, '-', 1, true) then
    return answer('LIMIT ' .. rooms)
  end
end
if sign < 0 and string.find(left, '-', 1, true) then
  return answer('SHORT ' .. left)
end
local order = ttl ~= '' and {state = 'reserved', left = left, cart = cart, customer = customer, goods = cjson.decode(cart)}
if order then
  order.ends = T.latest(order.goods) + ttl
-- This fails now, and not between the writes, if the key has another type.
  call('zlexcount', HOLDS, '[0', '[0')
end
local reply = answer('DONE ' .. left)
for i = 1, size do
  write(sign > 0 and 'incrby' or 'decrby', KEYS[6 + i], ARGV[4 + 2 * i])
  if T and not order then
    T.count_purchase(ARGV[3 + 2 * i], ARGV[4 + 2 * i], customer)
  end
end
if order then
  T.hold(order)
  T.save(order)
elseif id ~= '' then
-- As `save` does, without its cost.
  write('set', ORDER, state .. ' 0 ' .. left .. '\n' .. cart .. '\n' .. customer, 'PX', keep)
end
if T then
  T.log(sign > 0 and 'add' or order and 'reserve' or 'take', cart, customer, order and order.ends)
end
return reply
