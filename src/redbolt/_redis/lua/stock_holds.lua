-- The holds of a stock: what reservations keep of each article, and until when.
-- HOLDS is a sorted set in which all scores are 0. A quantity is split into powers of two, with a member for each:
--   article, power, end, customer, id     and, for a customer, the same again behind "~" and the customer
-- So the members that end within some time are counted with one ZLEXCOUNT for each power, however many they are.
-- ARTICLES has the state "since powers" of each article: the holds that ended by `since` are back in its count, and their
-- members are deleted a few at a time. `powers` is how many powers of two it has used.
local time
local function now()
  if not time then
    local clock = call('time')
    time = clock[1] * 1000 + math.floor(clock[2] / 1000)
  end
  return time
end
local function log(event, goods, buyer, ends)
  if LOG ~= HOLDS then
    write('xadd', LOG, '*', 'event', event, 'id', event == 'expire' and '' or id, 'cart', goods, 'customer', buyer,
      'until', ends and format('%d', ends) or '')
  end
end
local function state_of(article, state)
  local since, powers = match(state or call('hget', ARTICLES, article) or '0 0', '(%d+) (%d+)')
  return tonumber(since), tonumber(powers)
end
local function group(article, power)
  return format('%d:', #article) .. article .. string.char(64 + power)
end
-- The time for the goods of an order. It does not go back with the clock, to before holds that have been put back.
local function latest(goods)
  local at = now()
  for article in pairs(goods) do
    at = math.max(at, (state_of(article)))
  end
  return at
end
-- Call `change` with each member of the holds of an order; the last of each article comes with that and its power.
local function each_member(order, change)
  local buyer = format('%d:', #order.customer) .. order.customer
  for article, quantity in pairs(order.goods) do
    local power = 0
    while quantity > 0 do
      if quantity % 2 == 1 then
        local member = group(article, power) .. format('%014d', order.ends) .. buyer .. id
        change(member, quantity == 1 and article, power)
        if order.customer ~= '' then
          change('~' .. buyer .. member)
        end
      end
      quantity, power = math.floor(quantity / 2), power + 1
    end
  end
end
local function hold(order)
  each_member(order, function(member, article, highest)
    write('zadd', HOLDS, '0', member)
    if article then
      local since, powers = state_of(article)
      if highest >= powers then
        write('hset', ARTICLES, article, format('%d %d', since, highest + 1))
      end
    end
  end)
end
local function release(order)
  each_member(order, function(member) write('zrem', HOLDS, member) end)
end
-- How much of an article has expired and is not back in its count yet. The table `sweeps` gets some members to delete.
local function expired(article, state, sweeps)
  local since, powers = state_of(article, state)
  local sum, after = 0, format('%014d', math.max(now(), since) + 1)
  for power = 0, powers - 1 do
    local head = group(article, power)
    local ended = call('zrangebylex', HOLDS, '[' .. head, '(' .. head .. after, 'LIMIT', '0', '8')
    if #ended > 0 then
      local first = '[' .. head .. format('%014d', since + 1)
      sum = sum + 2 ^ power * call('zlexcount', HOLDS, first, '(' .. head .. after)
    end
    for _, member in ipairs(sweeps and ended or {}) do
      local length, rest = match(member, '^(%d+):(.*)', #head + #after + 1)
      sweeps[member] = '~' .. length .. ':' .. string.sub(rest, 1, length) .. member
    end
  end
  return sum, powers
end
-- Put the expired goods of an article back into its count. Returns how many they are.
local function put_back(key, article, state)
  local ended = {}
  local sum, powers = expired(article, state, ended)
  if sum > 0 then
    call('hset', ARTICLES, article, format('%d %d', now(), powers))
    write('incrby', key, format('%d', sum))
    log('expire', format('{%s:%d}', cjson.encode(article), sum), '', now())
  end
  for member, of_customer in pairs(ended) do
    call('zrem', HOLDS, member, of_customer)
  end
  return sum
end
-- How much of an article the customer has bought, or holds.
local function share(article)
  local buyer, since, powers = format('%d:', #customer) .. customer, state_of(article)
  local sum = tonumber(call('hget', BOUGHT, buyer .. article) or 0)
  for power = 0, powers - 1 do
    local head = '~' .. buyer .. group(article, power)
    local first = '[' .. head .. format('%014d', math.max(now(), since) + 1)
    sum = sum + 2 ^ power * call('zlexcount', HOLDS, first, '(' .. head .. ':')
  end
  return sum
end
