-- Reads how much there is of an article. Needs members.lua and states.lua.

-- The number in the key of a count; nil if it holds something else, or a number that is not exact in Lua.
local function read_count(key)
  local text = redis.pcall('get', key) or '0'
  if type(text) ~= 'string' or not (text == '0' or string.find(text, '^%-?[1-9]%d*$')) then
    return nil
  end
  local count = tonumber(text)
  return -9e15 < count and count < 9e15 and count or nil
end

-- The sum of the holds that end after `from` and by `to`, or without `to` at any later time. With a `prefix`, only those
-- of a customer count.
local function sum_holds(call, prefix, article, powers, from, to)
  local first = string.format('%014d', from + 1)
  local beyond = to and string.format('%014d', to + 1) or ':'
  local sum = 0
  for power = 0, powers - 1 do
    local head = prefix .. group(article, power)
    sum = sum + 2 ^ power * redis.call('zlexcount', call.holds, '[' .. head .. first, '(' .. head .. beyond)
  end
  return sum
end

-- How much has expired, and is not back in the count yet.
local function expired(call, article, since, powers)
  if powers == 0 or now_ms(call) <= since then
    return 0
  end
  return sum_holds(call, '', article, powers, since, call.now)
end

-- How much the open reservations hold.
local function reserved(call, prefix, article, since, powers)
  if powers == 0 then
    return 0
  end
  return sum_holds(call, prefix, article, powers, math.max(now_ms(call), since))
end

-- What a caller is told of a count. After a recount, more may be reserved than is there: then it is 0, and not less.
-- `released`: what the call is about to take out of the reservations, or nil.
local function for_sale(call, article, count, released)
  if count < 0 and count + reserved(call, '', article, state_of(call, article)) >= (released or 0) then
    return 0
  end
  return count
end
