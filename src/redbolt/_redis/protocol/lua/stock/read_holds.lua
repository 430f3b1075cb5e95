-- Read one page of an item's open reservations. The "tail" of a sorted-set member is the part with its expiry
-- time, customer and id.
-- KEYS, ARGV  see include/call.lua
-- options     power: the power of two whose members to read; see include/members.lua
--             after: the last tail of the previous page, or empty
-- reply       "DONE page", where page is a JSON object with the item's `powers`, the members' `tails`, and
--             `has_more`, which tells whether this power may have another page
-- include stock/include/call.lua
-- include stock/include/members.lua
-- include stock/include/expiry_metadata.lua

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
