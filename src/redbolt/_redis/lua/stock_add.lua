-- include order.lua
-- Add to the counts of a cart.
-- reply: "DONE counts", "FULL i" if the count of article i would be too large, or as `repeated` says
local order = load()
if order then
  return repeated(order, 'added')
end
local lines, problem = read_counts()
if not lines then
  return refuse(problem)
end
local left = {}
for i, line in ipairs(lines) do
  if line.count + line.quantity > MOST / 2 then
    return refuse('FULL ' .. i)
  end
  left[i] = format('%d', line.count + line.quantity)
  write('incrby', line.key, line.quantity)
end
left = table.concat(left, ' ')
if id ~= '' then
  save({state = 'added', left = left, cart = cart, customer = ''})
end
log('add', cart, '')
return finish('DONE ' .. left)
