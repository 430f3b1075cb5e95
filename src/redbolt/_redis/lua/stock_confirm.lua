-- include order.lua
-- Confirm a reservation, or with a time to live extend it. No count changes, so the cart is not needed.
-- reply: DONE, also if it is sold already, or "ENDED state"
local order = load() or {state = 'unknown'}
if order.state == 'taken' or order.state == 'confirmed' then
  return finish('DONE')
elseif order.state ~= 'reserved' then
  return finish((order.state == 'added' and 'OTHER ' or 'ENDED ') .. order.state)
end
change_holds('zrem', order)
if ttl == '' then
  order.state, order.ends = 'confirmed', nil
  for article, quantity in pairs(order.goods) do
    count_purchase(article, quantity, order.customer)
  end
else
  order.ends = order.now + ttl
  change_holds('zadd', order)
end
save(order)
log(ttl == '' and 'confirm' or 'extend', order.cart, order.customer, order.ends)
return finish('DONE')
