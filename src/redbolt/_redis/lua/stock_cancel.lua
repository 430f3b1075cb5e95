-- include order.lua
-- Put the goods of an order back. An unknown id is recorded as cancelled, since its call may still be on its way.
-- reply: DONE, NONE if there was nothing to put back, or "CART cart" unless that was given, since its keys are needed
local order = load()
if not order then
  save({state = 'cancelled', left = '', cart = '', customer = ''})
end
if not order or order.state == 'cancelled' or order.state == 'expired' then
  return finish('NONE')
elseif order.state == 'added' then
  return finish('OTHER added')
elseif order.cart ~= cart then
  return finish('CART ' .. order.cart)
end
local lines, problem = read_counts()
if not lines then
  return refuse(problem)
end
for _, line in ipairs(lines) do
  write('incrby', line.key, line.quantity)
  if order.state ~= 'reserved' then
    count_purchase(line.article, -line.quantity, order.customer)
  end
end
if order.state == 'reserved' then
  change_holds('zrem', order)
end
order.state = 'cancelled'
save(order)
log('cancel', cart, order.customer)
return finish('DONE')
