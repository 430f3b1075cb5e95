-- Checks per-customer limits. Needs quantities.lua.

-- Return "LIMIT numbers" if the changes would give a customer more than `limit` of an item, bought or
-- reserved. Otherwise return nil. There is one number per item: the excess as a negative number, or 0.
local function check_limit(call, customer, limit)
  local buyer = string.format('%d:', #customer) .. customer
  local rooms, is_over = {}, false
  for i, line in ipairs(call.lines) do
    -- Read the purchase total even if there is no limit, so that a WRONGTYPE error occurs before the first
    -- write.
    local bought = redis.call('hget', call.bought, buyer .. line.article) or 0
    local room = 0
    if limit and line.change < 0 then
      local held = line.has_holds and reserved(call, '~' .. buyer, line.article, state_of(call, line.article)) or 0
      room = limit + line.change - bought - held
    end
    rooms[i] = room < 0 and string.format('%d', room) or '0'
    is_over = is_over or room < 0
  end
  return is_over and 'LIMIT ' .. table.concat(rooms, ' ') or nil
end
