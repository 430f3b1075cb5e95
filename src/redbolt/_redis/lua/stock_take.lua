-- include order.lua
-- Take a whole cart, or with a time to live reserve it.
-- reply: "DONE counts", "SHORT counts" or "LIMIT rooms", in which some number is negative, or as `repeated` says
local order = load()
if order then
  return repeated(order, ttl == '' and 'taken' or 'reserved confirmed')
end
local lines, problem = read_counts()
if not lines then
  return refuse(problem)
end
local left, is_short, rooms, is_over = {}, false, {}, false
for i, line in ipairs(lines) do
  local count = line.count - line.quantity
  left[i], is_short = format('%d', count), is_short or count < 0
  if limit ~= '' then
    local room = limit - line.quantity - customers_share(line.article, line.since, line.powers)
    rooms[i], is_over = format('%d', room), is_over or room < 0
  end
end
left = table.concat(left, ' ')
if is_over or is_short then
  return finish(is_over and 'LIMIT ' .. table.concat(rooms, ' ') or 'SHORT ' .. left)
end
order = {state = 'taken', left = left, cart = cart, customer = customer}
if ttl ~= '' then
  order.state, order.ends = 'reserved', now() + ttl
  for _, line in ipairs(lines) do
    order.ends = math.max(order.ends, line.since + ttl)
  end
end
for _, line in ipairs(lines) do
  write('decrby', line.key, line.quantity)
  if ttl == '' then
    count_purchase(line.article, line.quantity, customer)
  else
    local powers = change_hold('zadd', line.article, tonumber(line.quantity), order.ends, customer)
    if powers > line.powers then
-- This fails now, and not between the writes, if the key has another type.
      call('zlexcount', HOLDS, '[0', '[0')
      set_state(line.article, line.since, powers)
    end
  end
end
if id ~= '' then
  save(order)
end
log(ttl == '' and 'take' or 'reserve', cart, customer, order.ends)
return finish('DONE ' .. left)
