-- Read the counts of the cart into `counts`, with the goods of expired reservations put back, unless a lock is held.
for i = 7 + size, #KEYS do
  local token = redis.pcall('get', KEYS[i])
-- A call of a Stock takes the lock only to get its turn, and reads nothing under it.
  if token and not (type(token) == 'string' and string.find(token, ':redbolt.Stock:', 1, true)) then
    return answer('LOCKED')
  end
end
local counts = {0}
for i = 1, size do
-- include stock_count.lua
  if not count then
    return answer('BAD ' .. 6 + i)
  end
  counts[i] = count + (state and T.put_back(KEYS[6 + i], ARGV[3 + 2 * i], state) or 0)
end
