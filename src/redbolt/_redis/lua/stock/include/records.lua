-- The record for an id has three lines: "state expiry counts notes", the cart as JSON, and the customer.
-- The state is added, taken, reserved, confirmed, cancelled or expired. If an unknown id is cancelled, its
-- record has no cart. The counts are the items' counts just after the call.
-- Notes are optional name=value pairs such as "limit=4". The scripts of version 0.1.0 leave them intact.
--   limit     the per-customer limit of a reservation
--   first     "digest:counts" of the call that created the order, if the cart has changed since
--   refunded  1 after a partial refund, when the stored counts no longer correspond to the cart
--   sale      the sales period whose per-customer limits the order counts towards; see purchases.lua
--   call      which call created the record: set, adjust or refund; used only in the state "added"

-- Parse a record into an order. `is_over` is true if the record says "reserved" but the reservation has
-- expired. Needs states.lua.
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
