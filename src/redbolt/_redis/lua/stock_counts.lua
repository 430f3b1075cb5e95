-- Unless a lock is held, put expired goods back. `left` is the counts after adding `sign` times the cart.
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
  count = count + (state and T.put_back(KEYS[6 + i], ARGV[3 + 2 * i], state) or 0) + sign * ARGV[4 + 2 * i]
  if count > 4.5e15 and sign > 0 then
    return answer('FULL ' .. i)
  end
  counts[i] = format('%d', count)
end
local left = table.concat(counts, ' ')
