-- The record of an order is "state end counts", its cart and its customer, on a line each. The counts are those that
-- it has left. Its state is added, taken, reserved, confirmed, cancelled or expired.
local function save(order)
  local ends = order.state == 'reserved' and order.ends or 0
  local record = format('%s %d ', order.state, ends) .. order.left .. '\n' .. order.cart .. '\n' .. order.customer
  write('set', ORDER, record, 'PX', ends > 0 and format('%d', keep + ends - now()) or keep)
end
-- The order of a record. Once a reservation is found expired it stays so, also if the clock is set back.
local function load(record)
  local state, ends, left, goods, buyer = match(record, '^(%a+) (%d+) ([^\n]*)\n([^\n]*)\n(.*)')
  local order = {state = state, ends = ends + 0, left = left, cart = goods, customer = buyer}
  if state == 'reserved' then
    order.goods = cjson.decode(goods)
    order.now = latest(order.goods)
    if order.ends <= order.now then
      order.state = 'expired'
      call('set', ORDER, 'expired' .. string.sub(record, #state + 1), 'PX', keep)
    end
  end
  return order
end
-- The answer to a call whose id is known already. `states` are those to which the same call leads.
local function repeated(record, states)
  local order = load(record)
  if order.state == 'cancelled' or order.state == 'expired' then
    return 'ENDED ' .. order.state
  elseif order.cart ~= cart or order.customer ~= customer or not string.find(states, order.state) then
    return 'OTHER ' .. order.state
  end
  return 'DONE ' .. order.left
end
local function count_purchase(article, quantity, buyer)
  if buyer ~= '' then
    local field = format('%d:', #buyer) .. buyer .. article
    local sum = (write('hget', BOUGHT, field) or 0) + quantity
    if sum > 0 then write('hset', BOUGHT, field, format('%d', sum)) else write('hdel', BOUGHT, field) end
  end
end
