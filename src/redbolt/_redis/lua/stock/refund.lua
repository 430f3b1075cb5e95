-- Put a part of a sale back. See include/call.lua for the keys and arguments: the id and its record are those of the refund.
-- KEYS[#KEYS]  the record of the order
-- options      order: its id
-- reply        "DONE counts"; "UNSOLD rests", in which some number is negative; RESERVED; "ENDED state" or "OTHER state" of
--              the order; USED if the id is that of another call; or as in include/receipts.lua
-- include stock/include/call.lua
-- include stock/include/receipts.lua
-- include stock/include/members.lua
-- include stock/include/states.lua
-- include stock/include/shrink.lua
-- include stock/include/quantities.lua
-- include stock/include/counts.lua
-- include stock/include/records.lua
-- include stock/include/orders.lua
-- include stock/include/save.lua
-- include stock/include/repeats.lua
-- include stock/include/purchases.lua

-- The JSON of a cart without a part. Carts are compared as text, so the articles keep their order and spelling.
local function without_part(cart, part)
  -- JSON has no raw control characters, so these can stand for the escapes that would end an article early.
  local masked = string.gsub(cart, '\\[\\"]', {['\\\\'] = '\1', ['\\"'] = '\2'})
  local entries = {}
  for masked_article, quantity in string.gmatch(masked, '("[^"]*"):(%d+)') do
    local article = string.gsub(masked_article, '[\1\2]', {['\1'] = '\\\\', ['\2'] = '\\"'})
    local rest = quantity - (part[cjson.decode(article)] or 0)
    if rest > 0 then
      entries[#entries + 1] = article .. string.format(':%d', rest)
    end
  end
  return '{' .. table.concat(entries, ',') .. '}'
end

local call = read_call()
local reply = check_call(call)
if reply then
  return reply
end

local order_key, order_id = KEYS[#KEYS], call.options.order
local known = call.id ~= '' and load_order(call, call.record)
if known then
  local text = answer_to_repeat(call, known, 'refund', order_id)
  return answer(string.find(text, '^DONE') and text or 'USED')
end

local order = load_order(call, order_key)
local refusal = without_goods(order) or order.state == 'reserved' and 'RESERVED'
if refusal then
  return answer(refusal)
end

local sold = cjson.decode(order.cart)
local part, rests, is_too_much = {}, {}, false
for i, line in ipairs(call.lines) do
  local rest = (sold[line.article] or 0) - line.quantity
  rests[i] = string.format('%d', rest)
  is_too_much = is_too_much or rest < 0
  part[line.article] = line.quantity
  line.change = line.quantity
end

local left
refusal = is_too_much and 'UNSOLD ' .. table.concat(rests, ' ') or load_counts(call)
if not refusal then
  left, refusal = plan_changes(call, #call.lines, false)
end
if refusal then
  return answer(refusal)
end

local rest = without_part(order.cart, part)
if rest == '{}' then
  order.state = 'cancelled'
else
  note_first_call(order)
  order.cart = rest
  order.left = string.gsub(order.left, ' refunded=1', '') .. ' refunded=1'
end

reply = answer('DONE ' .. left)
save_order(call, order_key, order)
write_changes(call)
count_return(call, order, part)
if call.id ~= '' then
  save_order(call, call.record, {state = 'added', left = left .. ' call=refund', cart = call.cart, customer = order_id})
end
log(call, 'refund', order_id, call.cart, order.customer, nil, 'refund', call.id)
return reply
