-- Loads orders. Needs records.lua.

-- Return the order stored at `key`, or nil. An expired reservation is saved as expired, so that it stays
-- expired even if the clock is set back.
local function load_order(call, key)
  local record = redis.call('get', key)
  local order = record and parse_record(call, record) or nil
  if order then
    -- Never shorten the record's TTL, which an earlier call may have set higher. Use pcall, because the ACL
    -- user may lack the PTTL permission.
    local stored_keep = tonumber(redis.pcall('pttl', key)) or 0
    if order.state == 'reserved' and not order.is_expired then
      stored_keep = stored_keep - (order.expiry - now_ms(call))
    end
    order.keep = string.format('%d', math.max(call.keep, stored_keep))
  end
  if order and order.is_expired then
    redis.call('set', key, 'expired' .. string.sub(record, #order.state + 1), 'PX', order.keep)
    order.state = 'expired'
  end
  return order
end

-- Return nil if the order is reserved or sold. Otherwise return the reply that rejects the call: "ENDED
-- state" for an unknown, cancelled or expired order, or "OTHER state" if the id belongs to a call such as
-- `add`.
local function check_order(order)
  if not order or order.cart == '' then
    return 'ENDED unknown'
  elseif order.state == 'cancelled' or order.state == 'expired' then
    return 'ENDED ' .. order.state
  elseif order.state == 'added' then
    return 'OTHER ' .. (string.match(order.details, ' call=(%S+)') or 'added')
  end
end
