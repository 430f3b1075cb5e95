-- How the scripts of a stock begin. They read and check first, and collect their writes for `finish`.
-- KEYS the receipt, the order, the holds, the articles with holds, what customers have bought, the log or else the holds
-- again, then the count of each article, then their locks if there are any
-- ARGV the number of the call, for how many ms an order is kept, its id, its cart as JSON, the customer, the limit, the
-- time to live of a reservation in ms (all empty where there is none), then each article and its quantity
-- reply: a word and its details, or LONG if only the receipt has room for them. LOCKED: a lock is held. "BAD n": key n
-- holds something else. "PARTLY error": a write has failed all the same, as for a missing right before Redis 7
-- The receipt has "number answer" of the last call of one sender. So a copy of that call gets the same answer, and a late
-- copy of an earlier one does nothing.
-- Redis 5 and 6 let a script write behind TIME only after this call.
local _ = redis.replicate_commands and redis.replicate_commands()
local call, pcall, format, match = redis.call, redis.pcall, string.format, string.match
local RECEIPT, ORDER, HOLDS, ARTICLES, BOUGHT, LOG = unpack(KEYS, 1, 6)
local number, keep, id, cart, customer, limit, ttl = unpack(ARGV, 1, 7)
local size, writes, time = (#ARGV - 7) / 2, {}, nil
local MOST = 9e15
local function now()
  if not time then
    local clock = call('time')
    time = clock[1] * 1000 + math.floor(clock[2] / 1000)
  end
  return time
end
local function write(...)
  writes[#writes + 1] = {...}
end
-- Only the first write fails if the server is out of memory. With the rights checked, all are made or none.
local function finish(answer)
  if redis.acl_check_cmd then
    for _, words in ipairs(writes) do
      if not redis.acl_check_cmd(unpack(words)) then
        return {err = "NOPERM this user has no permissions to run the '" .. words[1] .. "' command"}
      end
    end
  end
  call('set', RECEIPT, number .. ' ' .. answer, 'PX', '600000')
  for _, words in ipairs(writes) do
    local reply = pcall(unpack(words))
    if type(reply) == 'table' and reply.err then
      answer = 'PARTLY ' .. reply.err
      call('set', RECEIPT, number .. ' ' .. answer, 'PX', '600000')
      break
    end
  end
  return #answer < 190 and answer or 'LONG'
end
local function refuse(answer)
  writes = {}
  return finish(answer)
end
local earlier = call('get', RECEIPT)
if earlier then
  local last, answer = match(earlier, '^(%d+) (.*)')
  if last == number then
-- It is written again, since WAIT waits only for what its own connection has written.
    return finish(answer)
  elseif tonumber(last) > tonumber(number) then
    return 'LATE'
  end
end
if LOG ~= HOLDS then
  local kind = call('type', LOG).ok
  if kind ~= 'stream' and kind ~= 'none' then
    return refuse('BAD 6')
  end
end
local function log(event, goods, buyer, ends)
  if LOG ~= HOLDS then
    write('xadd', LOG, '*', 'event', event, 'id', event == 'expire' and '' or id, 'cart', goods, 'customer', buyer,
      'until', ends and format('%d', ends) or '')
  end
end
-- include holds.lua
-- The counts of the cart, with the goods of expired reservations put back, and the state of their holds. Else nil, and why.
local function read_counts()
  for i = 7 + size, #KEYS do
    local token = pcall('get', KEYS[i])
-- A call of a Stock takes the lock only to get its turn, and reads nothing under it.
    if token and not (type(token) == 'string' and string.find(token, ':redbolt.Stock:', 1, true)) then
      return nil, 'LOCKED'
    end
  end
  local lines = {}
  for i = 1, size do
    local key, article = KEYS[6 + i], ARGV[6 + 2 * i]
    local count = pcall('get', key) or '0'
    count = type(count) == 'string' and (count == '0' or match(count, '^%-?[1-9]%d*$')) and tonumber(count)
    if not count or count > MOST or count < -MOST then
      return nil, 'BAD ' .. 6 + i
    end
    local since, powers = state_of(article)
    local back = powers > 0 and expired(article, since, powers) or 0
    if back > 0 then
      since = now()
      write('incrby', key, format('%d', back))
      set_state(article, since, powers)
      log('expire', format('{%s:%d}', cjson.encode(article), back), '', since)
    end
    local quantity = ARGV[7 + 2 * i]
    lines[i] = {key = key, article = article, quantity = quantity, count = count + back, since = since, powers = powers}
  end
  return lines
end
