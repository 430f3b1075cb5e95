-- include stock.lua
-- Add to the counts of a cart.
-- reply: "DONE counts", "FULL i" if the count of article i would be too large, or as `repeated` says
T = tools()
local record = id ~= '' and call('get', ORDER)
if record then
  return answer(T.repeated(record, 'added'))
end
-- include stock_counts.lua
for i = 1, size do
  local count = counts[i] + ARGV[4 + 2 * i]
  if count > 4.5e15 then
    return answer('FULL ' .. i)
  end
  counts[i] = format('%d', count)
end
local left = table.concat(counts, ' ')
local reply = answer('DONE ' .. left)
for i = 1, size do
  write('incrby', KEYS[6 + i], ARGV[4 + 2 * i])
end
if id ~= '' then
  T.save({state = 'added', left = left, cart = cart, customer = ''})
end
T.log('add', cart, '')
return reply
