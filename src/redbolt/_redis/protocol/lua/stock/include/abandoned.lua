-- An expired reservation normally returns to the stock when a later call changes the same item. This file
-- finds "abandoned" items, whose expired reservations are still waiting for such a call. It scans the sorted
-- set of reserved quantities (members.lua) one page per call, and stores the scan cursor on the server. Needs
-- expiry_metadata.lua.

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
    local expiry = tonumber(string.sub(member, power_at + 1, power_at + 14))
    if expiry <= now_ms(call) and article ~= articles[#articles] then
      articles[#articles + 1] = article
      bytes = bytes + #article
    end
    if i == PAGE or bytes > MAX_BYTES then
      -- The page is full. Move the cursor past this member's whole group (see `group` in members.lua).
      -- A group is sorted by expiry time, so if a skipped member has expired, its item is already listed.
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
