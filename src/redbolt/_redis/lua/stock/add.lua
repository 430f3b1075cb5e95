-- Add a cart to the counts, or set them to it. See include/call.lua for the keys and arguments.
-- options  sets: the cart is what is on the shelf, reserved goods included
-- reply    "DONE counts"; "ENDED state" or "OTHER state" for a known id; or as in include/receipts.lua
-- include stock/include/call.lua
-- include stock/include/receipts.lua
-- include stock/include/members.lua
-- include stock/include/states.lua
-- include stock/include/shrink.lua
-- include stock/include/quantities.lua
-- include stock/include/counts.lua
-- include stock/include/changes.lua
-- include stock/include/records.lua
-- include stock/include/orders.lua
-- include stock/include/save.lua
-- include stock/include/repeats.lua

local call = read_call()
local reply = check_call(call)
if reply then
  return reply
end

local name = call.options.sets and 'set' or 'add'
local known = call.id ~= '' and load_order(call, call.record)
if known then
  return answer(answer_to_repeat(call, known, name, ''))
end

local refusal = load_counts(call)
if refusal then
  return answer(refusal)
end

for _, line in ipairs(call.lines) do
  line.change = line.quantity
  if name == 'set' then
    line.change = line.quantity - reserved(call, '', line.article, state_of(call, line.article)) - line.count
  end
end
local left, too_much = plan_changes(call, #call.lines, false)
if too_much then
  return answer(too_much)
end

reply = answer('DONE ' .. left)
write_changes(call)
if call.id ~= '' then
  local notes = name == 'set' and ' call=set' or ''
  save_order(call, call.record, {state = 'added', left = left .. notes, cart = call.cart, customer = ''})
end
if name == 'set' then
  log(call, 'set', call.id, call.cart, '', nil, 'change', changes_as_json(call))
else
  log(call, 'add', call.id, call.cart, '')
end
return reply
