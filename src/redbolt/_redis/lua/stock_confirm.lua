-- include stock.lua
-- Confirm a reservation, or with a time to live extend it. No count changes, so the cart is not needed.
-- reply: DONE, also if it is sold already, or "ENDED state"
T = tools()
local record = call('get', ORDER)
local order = record and T.load(record) or {state = 'unknown'}
if order.state == 'taken' or order.state == 'confirmed' then
  return answer('DONE')
elseif order.state ~= 'reserved' then
  return answer((order.state == 'added' and 'OTHER ' or 'ENDED ') .. order.state)
end
local reply = answer('DONE')
T.release(order)
if ttl == '' then
  order.state, order.ends = 'confirmed', nil
  for article, quantity in pairs(order.goods) do
    T.count_purchase(article, quantity, order.customer)
  end
else
  order.ends = order.now + ttl
  T.hold(order)
end
T.save(order)
T.log(ttl == '' and 'confirm' or 'extend', order.cart, order.customer, order.ends)
return reply
