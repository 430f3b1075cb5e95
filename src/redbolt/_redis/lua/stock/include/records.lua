-- The record of an id has three lines: "state end counts notes", its cart as JSON, and its customer.
-- Its state is added, taken, reserved, confirmed, cancelled or expired. An id that was cancelled while it was not known
-- has no cart. The counts are those that its call has left. Notes are words such as "limit=4", which 0.1.0 passes on:
--   limit  that of a reservation
--   first  "digest:counts" of the call that made the order, if its cart has changed since
--   refunded  1 if a part has come back, so that its counts are no longer those of its cart
--   sale   the sale to whose limits it counts; see purchases.lua
--   call   set, adjust or refund, in a record that is "added"

-- The order of a record, with `is_over` if it is a reservation that has just been found expired. Needs states.lua.
local function parse_record(call, record)
  local state, ends, left, cart, customer = string.match(record, '^(%a+) (%d+) ([^\n]*)\n([^\n]*)\n(.*)')
  if not state then
    error('the key of an id holds no record of a Stock')
  end

  local order = {id = call.id, state = state, ends = tonumber(ends), left = left, cart = cart, customer = customer}
  if state == 'reserved' then
    order.goods = cjson.decode(cart)
    order.now = time_for(call, order.goods)
    order.is_over = order.ends <= order.now
  end
  return order
end
