-- include stock.lua
-- Put the goods of an order back. An unknown id is recorded as cancelled, since its call may still be on its way.
-- reply: "DONE counts", with none if there was nothing to put back; or "CART cart" unless that was given, since its keys are needed
T = tools()
local record = call('get', ORDER)
local order = record and T.load(record)
if not order or order.state == 'cancelled' or order.state == 'expired' then
  local reply = answer('DONE')
  if not order then
    T.save({state = 'cancelled', left = '', cart = '', customer = ''})
  end
  return reply
elseif order.state == 'added' then
  return answer('OTHER added')
elseif order.cart ~= cart then
  return answer('CART ' .. order.cart)
end
local sign = 1
-- include stock_counts.lua
local reply, is_held = answer('DONE ' .. left), order.state == 'reserved'
order.state = 'cancelled'
T.save(order)
if is_held then
  T.release(order)
end
for i = 1, size do
  write('incrby', KEYS[6 + i], ARGV[4 + 2 * i])
  if not is_held then
    T.count_purchase(ARGV[3 + 2 * i], -ARGV[4 + 2 * i], order.customer)
  end
end
T.log('cancel', cart, order.customer)
return reply
