-- Loads orders. Needs records.lua.

-- The order in a key, or nil. Once a reservation is found expired it stays so, also if the clock is set back.
local function load_order(call, key)
  local record = redis.call('get', key)
  local order = record and parse_record(call, record) or nil
  if order then
    -- No call shortens the time for which an earlier one has had it kept. PTTL is an optional right.
    local left = tonumber(redis.pcall('pttl', key)) or 0
    if order.state == 'reserved' and not order.is_over then
      left = left - (order.ends - now_ms(call))
    end
    order.keep = string.format('%d', math.max(call.keep, left))
  end
  if order and order.is_over then
    redis.call('set', key, 'expired' .. string.sub(record, #order.state + 1), 'PX', order.keep)
    order.state = 'expired'
  end
  return order
end

-- The answer for an order that has no goods: "ENDED state", or "OTHER state" for the id of another kind of call.
local function without_goods(order)
  if not order or order.cart == '' then
    return 'ENDED unknown'
  elseif order.state == 'cancelled' or order.state == 'expired' then
    return 'ENDED ' .. order.state
  elseif order.state == 'added' then
    return 'OTHER ' .. (string.match(order.left, ' call=(%S+)') or 'added')
  end
end
