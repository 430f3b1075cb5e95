-- Put the expired goods of abandoned articles back, and find the next ones.
-- See include/call.lua for the keys and arguments. The quantities are not used.
-- reply  "DONE articles", as JSON; or as in include/receipts.lua
-- include stock/include/call.lua
-- include stock/include/receipts.lua
-- include stock/include/members.lua
-- include stock/include/states.lua
-- include stock/include/shrink.lua
-- include stock/include/quantities.lua
-- include stock/include/counts.lua
-- include stock/include/abandoned.lua

local call = read_call()
local reply = check_call(call)
if reply then
  return reply
end

if not is_locked(call) then
  for _, line in ipairs(call.lines) do
    line.count = read_count(line.key)
    if line.count then
      put_back(call, line, math.ceil(200 / #call.lines))
    end
  end
end

local articles, turn_page = find_abandoned(call)
turn_page()
return answer('DONE ' .. cjson.encode(articles))
