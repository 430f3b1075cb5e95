-- Cleans up an item's field in the states hash after reservations were removed. Needs receipts.lua,
-- members.lua and states.lua.

-- Lower the item's `powers` to the bit length of its largest remaining reservation; see states.lua. If the
-- item has no sorted-set members left, delete its state.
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
