-- Cleans up an item's state after holds were removed. Needs receipts.lua, members.lua and states.lua.

-- Reduce `powers` until the highest power has members. If the item has no members left, delete its state.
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
