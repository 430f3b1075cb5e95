-- Give a reservation another cart. See include/call.lua for the keys and arguments. Behind the articles of the new cart
-- come those that only the old one has, with a quantity of 0.
-- reply  "DONE counts" of the new cart; "CART cart" if it needs the keys of these articles; "SHORT counts" or
--        "LIMIT rooms"; SOLD; BEHIND; "ENDED state" or "OTHER state"; or as in include/receipts.lua
-- include stock/include/call.lua
-- include stock/include/receipts.lua
-- include stock/include/members.lua
-- include stock/include/states.lua
-- include stock/include/shrink.lua
-- include stock/include/holds.lua
-- include stock/include/quantities.lua
-- include stock/include/counts.lua
-- include stock/include/changes.lua
-- include stock/include/records.lua
-- include stock/include/orders.lua
-- include stock/include/save.lua
-- include stock/include/repeats.lua
-- include stock/include/limits.lua

local call = read_call()
local reply = check_call(call)
if reply then
  return reply
end

local order = load_order(call, call.record)
local refusal = without_goods(order)
if refusal then
  return answer(refusal)
elseif order.cart == call.cart and order.state ~= 'taken' and not string.find(order.left, ' refunded=', 1, true) then
  return answer('DONE ' .. counts_and_notes(order))
elseif order.state ~= 'reserved' then
  return answer('SOLD')
elseif not covers(call, order.goods) then
  return answer('CART ' .. order.cart)
end

local goods, size = {}, 0
for _, line in ipairs(call.lines) do
  line.change = (order.goods[line.article] or 0) - line.quantity
  line.released = line.change
  if line.quantity > 0 then
    goods[line.article] = line.quantity
    size = size + 1
  end
end

-- If the clock was set back, a new article may count the end of the reservation as past.
if time_for(call, goods) >= order.ends then
  return answer('BEHIND')
end

local limit = tonumber(string.match(order.left, ' limit=(%d+)') or '')
local left
refusal = load_counts(call) or limit and check_limit(call, order.customer, limit)
if not refusal then
  left, refusal = plan_changes(call, size, true)
end
if refusal then
  return answer(refusal)
end

reply = answer('DONE ' .. left)
write_changes(call)
remove_holds(call, order)

note_first_call(order)
local _, notes = counts_and_notes(order)
order.left = left .. notes
order.cart = call.cart
local old_goods = order.goods
order.goods = goods
add_holds(call, order)
shrink_states(call, old_goods)
save_order(call, call.record, order)
log(call, 'change', call.id, call.cart, order.customer, order.ends, 'change', changes_as_json(call))
return reply
