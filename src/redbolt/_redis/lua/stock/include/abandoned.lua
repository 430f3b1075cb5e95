-- Finds abandoned items: items that have expired reservations, and that no call may ever access again. The
-- scan cycles through the sorted set of holds (see members.lua) one page at a time, and stores its cursor in
-- the states hash. Needs states.lua.

-- Return the items on the next page that have expired reservations, and a function that advances the cursor.
local function find_abandoned(call)
  local PAGE, MAX_BYTES = 100, 20000
  local since, cursor = common_state(call)
  local members = redis.call('zrangebylex', call.holds, '(' .. (cursor == '' and '0' or cursor), '(:', 'LIMIT', '0', PAGE)

  local articles, bytes, next_cursor = {}, 0, ''
  for i, member in ipairs(members) do
    local length, start = string.match(member, '^(%d+):()')
    local power_at = start + length
    local article = string.sub(member, start, power_at - 1)
    local ends = tonumber(string.sub(member, power_at + 1, power_at + 14))
    if ends <= now_ms(call) and article ~= articles[#articles] then
      articles[#articles + 1] = article
      bytes = bytes + #article
    end
    if i == PAGE or bytes > MAX_BYTES then
      -- Skip the remaining members with the same prefix (item and power of two), because they expire later.
      next_cursor = string.sub(member, 1, power_at) .. ':'
      break
    end
  end

  return articles, function()
    if next_cursor ~= cursor then
      redis.call('hset', call.states, '', string.format('%d ', since) .. next_cursor)
    end
  end
end
