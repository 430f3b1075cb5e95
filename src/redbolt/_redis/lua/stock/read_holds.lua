-- Read a page of the open holds of one article. See include/call.lua for the keys and arguments.
-- options  power: whose members are read; after: the last tail of the page before, or empty
-- reply    "DONE page", as JSON: the `powers` of the article, the `tails` of the members (end, customer and id), and
--          whether the power `has_more`
-- include stock/include/call.lua
-- include stock/include/members.lua
-- include stock/include/states.lua

local PAGE, MAX_BYTES = 200, 64000
local call = read_call()
local article, after = call.lines[1].article, call.options.after
local since, powers = state_of(call, article)
local head = group(article, call.options.power)

local now = math.max(now_ms(call), since)
local from = '(' .. head .. after
if after == '' or tonumber(string.sub(after, 1, 14)) <= now then
  from = '[' .. head .. string.format('%014d', now + 1)
end
local members = redis.call('zrangebylex', call.holds, from, '(' .. head .. ':', 'LIMIT', '0', PAGE)

local tails, bytes = {}, 0
for i, member in ipairs(members) do
  tails[i] = string.sub(member, #head + 1)
  bytes = bytes + #tails[i]
  if bytes > MAX_BYTES then
    break
  end
end
return 'DONE ' .. cjson.encode({powers = powers, tails = tails, has_more = #tails == PAGE or #tails < #members})
