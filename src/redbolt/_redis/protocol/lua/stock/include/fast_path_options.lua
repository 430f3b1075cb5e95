-- Implements the lock, log and customer options for the fast path of take.lua. `size` is the number of items.

-- Check the item locks, the event log and the customer's purchase limit. Returns nil if the fast path cannot
-- handle the sale. Otherwise returns the extra fields for the order's record, such as " limit=4". For a sale
-- to a customer, also sets `options.purchases` to the new purchase totals.
local function check_options(options, size, customer, is_reservation, has_holds)
  local call = redis.call
  local holds, bought, log = KEYS[4], KEYS[5 + size], KEYS[6 + size]
  for i = 1, options.lock_count or 0 do
    if redis.pcall('get', KEYS[6 + size + i]) then
      return nil
    end
  end
  if options.has_log and call('type', log).ok ~= 'stream' then
    return nil
  elseif options.has_log and redis.replicate_commands then
    -- Redis 5 and 6 need this because XADD generates a nondeterministic ID.
    redis.replicate_commands()
  end
  if customer == '' then
    return ''
  end

  local customer_prefix, limit = string.format('%d:', #customer) .. customer, options.limit
  -- Reserved items count towards the purchase limit, and only the general path adds them up. So leave the
  -- fast path if the customer has a reservation.
  if limit and has_holds
    and call('zrangebylex', holds, '[~' .. customer_prefix, '(~' .. customer_prefix .. ':', 'LIMIT', '0', '1')[1] then
    return nil
  end

  local purchases = {}
  for i = 1, size do
    local field, quantity = customer_prefix .. ARGV[5 + 2 * i], ARGV[6 + 2 * i]
    local sum = (call('hget', bought, field) or 0) + quantity
    if limit and sum > limit then
      return nil
    end
    purchases[field] = string.format('%d', sum)
  end

  if is_reservation then
    return limit and string.format(' limit=%d', limit) or ''
  end
  options.purchases = purchases
  local sale = call('hget', bought, 'sale')
  return sale and ' sale=' .. sale or ''
end

-- Store the customer's purchase totals, and log the sale. Returns an error message, or nil on success.
local function write_options(options, size, customer, expiry)
  local bought, log = KEYS[5 + size], KEYS[6 + size]
  for field, sum in pairs(options.purchases or {}) do
    local reply = redis.pcall('hset', bought, field, sum)
    if type(reply) == 'table' then
      return reply.err
    end
  end

  if options.has_log then
    local id, cart = ARGV[2], ARGV[4]
    local event, expiry_text = expiry and 'reserve' or 'take', expiry and string.format('%d', expiry) or ''
    local reply = redis.pcall('xadd', log, '*', 'event', event, 'id', id, 'cart', cart, 'customer', customer,
      'until', expiry_text)
    return reply.err
  end
end
