-- Updates an item's expiry metadata (expiry_metadata.lua) after reservations were removed. Needs receipts.lua,
-- members.lua and expiry_metadata.lua.

-- Lower `powers` to the bit length of the item's largest remaining reservation, so that later calls need
-- fewer range queries. If the item has no reservations left, delete its metadata.
local function shrink_state(call, article, since, powers)
  local used = powers
  while used > 0 do
    local head = group(article, used - 1)
    if write('zrangebylex', call.holds, '[' .. head, '(' .. head .. ':', 'LIMIT', '0', '1')[1] then
      break
    end
    used = used - 1
  end

  if used == powers then
    return
  elseif used > 0 then
    write('hset', call.states, article, string.format('%d %d', since, used))
    return
  end

  if since > 0 then
    local latest, cursor = common_state(call)
    write('hset', call.states, '', string.format('%d ', math.max(since, latest)) .. cursor)
  end
  write('hdel', call.states, article)
end
