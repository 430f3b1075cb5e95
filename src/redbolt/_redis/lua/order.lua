-- include stock.lua
-- The record of an order is "state end counts", its cart and its customer, on a line each. The counts are those that
-- it has left. Its state is added, taken, reserved, confirmed, cancelled or expired.
local function save(order)
  local ends = order.state == 'reserved' and order.ends or 0
  local record = format('%s %d ', order.state, ends) .. order.left .. '\n' .. order.cart .. '\n' .. order.customer
  write('set', ORDER, record, 'PX', ends > 0 and format('%d', keep + ends - now()) or keep)
end
-- The order, if there is one. Once a reservation is found expired it stays so, also if the clock is set back.
local function load()
  local record = id ~= '' and call('get', ORDER)
  if not record then
    return nil
  end
  local state, ends, left, goods, buyer = match(record, '^(%a+) (%d+) ([^\n]*)\n([^\n]*)\n(.*)')
  local order = {state = state, ends = tonumber(ends), left = left, cart = goods, customer = buyer}
  if state == 'reserved' then
    order.goods, order.now = cjson.decode(goods), now()
    for article in pairs(order.goods) do
      order.now = math.max(order.now, (state_of(article)))
    end
    if order.ends <= order.now then
      order.state = 'expired'
      save(order)
    end
  end
  return order
end
local function change_holds(command, order)
  for article, quantity in pairs(order.goods) do
    change_hold(command, article, quantity, order.ends, order.customer)
  end
end
local function count_purchase(article, quantity, buyer)
  if buyer ~= '' then
    local field = sized(buyer) .. article
    local sum = (call('hget', BOUGHT, field) or 0) + quantity
    if sum > 0 then write('hset', BOUGHT, field, format('%d', sum)) else write('hdel', BOUGHT, field) end
  end
end
-- The answer to a call whose id is known already. `states` are those to which the same call leads.
local function repeated(order, states)
  if order.state == 'cancelled' or order.state == 'expired' then
    return finish('ENDED ' .. order.state)
  elseif order.cart ~= cart or order.customer ~= customer or not string.find(states, order.state) then
    return finish('OTHER ' .. order.state)
  end
  return finish('DONE ' .. order.left)
end
