-- The holds of a stock: what reservations keep of each article, and until when. It needs what stock.lua defines.
-- HOLDS is a sorted set in which all scores are 0. A quantity is split into powers of two, with a member for each:
--   article, power, end, customer, id     and, for a customer, the same again behind "~" and the customer
-- So the members that end within some time are counted with one ZLEXCOUNT for each power, however many they are.
-- ARTICLES has "since powers" for each article: the holds that ended by `since` are back in its count, and their
-- members are deleted a few at a time. `powers` is how many powers of two it has used.
local SWEEP = 8
local function sized(text)
  return #text .. ':' .. text
end
local function stamp(ms)
  return format('%014d', ms)
end
local function group(article, power)
  return sized(article) .. string.char(64 + power)
end
local function state_of(article)
  local state = call('hget', ARTICLES, article)
  if state then
    local since, powers = match(state, '(%d+) (%d+)')
    return tonumber(since), tonumber(powers)
  end
  return 0, 0
end
local function set_state(article, since, powers)
  write('hset', ARTICLES, article, format('%d %d', since, powers))
end
-- Add the members of a hold, or with 'zrem' delete them. Returns how many powers it uses.
local function change_hold(command, article, quantity, ends, buyer)
  local power = 0
  while quantity > 0 do
    if quantity % 2 == 1 then
      local member = group(article, power) .. stamp(ends) .. sized(buyer) .. id
      for _, one in ipairs({member, buyer ~= '' and '~' .. sized(buyer) .. member or nil}) do
        if command == 'zadd' then write(command, HOLDS, '0', one) else write(command, HOLDS, one) end
      end
    end
    quantity, power = math.floor(quantity / 2), power + 1
  end
  return power
end
-- How much has expired and is not back in the count yet.
local function expired(article, since, powers)
  local sum, after = 0, stamp(math.max(now(), since) + 1)
  for power = 0, powers - 1 do
    local head = group(article, power)
    local ended = call('zrangebylex', HOLDS, '[' .. head, '(' .. head .. after, 'LIMIT', '0', SWEEP)
    if #ended > 0 then
      sum = sum + 2 ^ power * call('zlexcount', HOLDS, '[' .. head .. stamp(since + 1), '(' .. head .. after)
    end
    for _, member in ipairs(ended) do
      local length, rest = match(member, '^(%d+):(.*)', #head + #after + 1)
      write('zrem', HOLDS, member, '~' .. length .. ':' .. string.sub(rest, 1, length) .. member)
    end
  end
  return sum
end
-- How much of an article the customer has bought, or holds.
local function customers_share(article, since, powers)
  local sum = tonumber(call('hget', BOUGHT, sized(customer) .. article) or 0)
  for power = 0, powers - 1 do
    local head = '~' .. sized(customer) .. group(article, power)
    sum = sum + 2 ^ power * call('zlexcount', HOLDS, '[' .. head .. stamp(math.max(now(), since) + 1), '(' .. head .. ':')
  end
  return sum
end
