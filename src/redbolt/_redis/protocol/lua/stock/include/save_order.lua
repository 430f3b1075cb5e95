-- Writes an order's record in the format of records.lua. Needs receipts.lua.

local function save_order(call, key, order)
  local head, keep = order.state .. ' 0 ', order.keep or call.keep
  if order.state == 'reserved' then
    head = string.format('reserved %d ', order.expiry)
    keep = string.format('%d', keep + order.expiry - now_ms(call))
  end
  write('set', key, head .. order.details .. '\n' .. order.cart .. '\n' .. order.customer, 'PX', keep)
end
