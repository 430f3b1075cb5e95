-- Confirm a reservation, or extend it if a TTL is given.
-- KEYS, ARGV  see include/call.lua. The call passes no items (n = 0), because it changes no stock count.
-- reply       "DONE" on success, or if the order is already sold
--             "ENDED state" if the order is unknown, cancelled or expired
--             "OTHER state" if the id does not belong to an order
-- Any of the common replies in include/receipts.lua is also possible.
-- include stock/include/members.lua

-- The fast path for the common case. It returns nil without writing, and the general path below runs, if:
--   - the call is a retry, or the order is not an open reservation;
--   - the order has a customer, whose purchase totals must be updated;
--   - removing the reservation may require an update of an item's expiry metadata.
-- The fast path writes no receipt, because a retry can see the result in the order's record. The
-- instruction-count benchmark measures it in the row "reserve and confirm".
local function confirm_on_fast_path()
  local KEYS, ARGV, call = KEYS, ARGV, redis.call
  local receipt_key, record_key, states, holds = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
  local sequence, id, keep = ARGV[1], ARGV[2], ARGV[3]

  local record = call('get', record_key)
  local expiry, rest, cart = string.match(record or '', '^reserved (%d+)([^\n]*\n([^\n]*)\n)$')
  local receipt = call('get', receipt_key)
  if not expiry or (receipt and receipt >= sequence) then
    return nil
  end

  -- Redis 5 and 6 need replicate_commands() before a script can write after calling TIME.
  local _ = redis.acl_check_cmd or redis.replicate_commands and redis.replicate_commands()
  local clock = call('time')
  expiry = expiry + 0
  if expiry <= clock[1] * 1000 + clock[2] / 1000 then
    return nil
  end

  local goods = cjson.decode(cart)
  for article in pairs(goods) do
    local since, powers = string.match(call('hget', states, article) or '', '^(%d+) (%d+)')
    if not since or expiry <= since + 0 then
      return nil
    end
    local head = group(article, powers - 1)
    if not call('zrangebylex', holds, '[' .. head, '(' .. head .. ':', 'LIMIT', '1', '1')[1] then
      return nil
    end
  end

  -- Never shorten the record's TTL, which an earlier call may have set higher.
  local stored_keep = (tonumber(redis.pcall('pttl', record_key)) or 0) - (expiry - clock[1] * 1000 - clock[2] / 1000)
  if stored_keep > keep + 2 then
    keep = string.format('%d', stored_keep)
  end

  -- Write the record first, so that an out-of-memory server fails here, before anything has changed.
  call('set', record_key, 'confirmed 0' .. rest, 'PX', keep)
  for article, quantity in pairs(goods) do
    local reply = redis.pcall('zrem', holds, unpack((members_of(article, quantity, expiry, '', id))))
    if type(reply) == 'table' then
      -- The ACL user has lost the ZREM permission. This error occurs on the first item, so restoring the
      -- record undoes the whole call.
      call('set', record_key, record, 'PX', string.format('%d', keep + expiry - clock[1] * 1000))
      return reply
    end
  end
  return 'DONE'
end

local fast_reply = ARGV[6] == '' and confirm_on_fast_path()
if fast_reply then
  return fast_reply
end

-- include stock/include/call.lua
-- include stock/include/receipts.lua
-- include stock/include/expiry_metadata.lua
-- include stock/include/metadata_cleanup.lua
-- include stock/include/holds.lua
-- include stock/include/records.lua
-- include stock/include/orders.lua
-- include stock/include/save_order.lua

local call = read_call()
local reply = check_call(call, true)
if reply then
  return reply
end

-- A confirmation can stop the sales, but is never refused: the customer has paid.
local mark, record_mark
if call.options.mark then
-- include stock/include/history.lua
  mark, record_mark = check_history(call)
end

local order = load_order(call, call.record)
if not order or order.state ~= 'reserved' then
  return store_reply(check_order(order) or 'DONE')
end

reply = store_reply('DONE' .. (mark or ''))
if record_mark then
  record_mark()
end
remove_holds(call, order)
if call.ttl then
  order.expiry = order.now + call.ttl
  add_holds(call, order)
else
  order.state = 'confirmed'
  order.expiry = nil
  shrink_states(call, order.goods)
  if order.customer ~= '' then
-- include stock/include/purchases.lua
    count_purchase(call, order)
  end
end
save_order(call, call.record, order)
log(call, call.ttl and 'extend' or 'confirm', call.id, order.cart, order.customer, order.expiry)
return reply
