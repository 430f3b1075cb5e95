-- A hold is the quantity of one item in a reservation. Holds are stored in a sorted set whose scores are all
-- 0, so it is ordered lexicographically. A quantity is split into powers of two, with one member per power. A
-- member concatenates:
--   item, power, expiry time, customer, id
-- If the hold has a customer, each member is stored a second time, prefixed with "~" and the customer.
-- One ZLEXCOUNT per power can thus add up all holds that expire in a time range, however many there are.

-- Return the prefix shared by all sorted-set members for this item and power of two.
local function group(article, power)
  return string.format('%d:', #article) .. article .. string.char(64 + power)
end

-- Return the sorted-set members that represent a reserved quantity, and the bit length of that quantity.
local function members_of(article, quantity, ends, customer, id)
  local buyer = customer == '' and '0:' or string.format('%d:', #customer) .. customer
  local tail = string.format('%014d', ends) .. buyer .. id
  local members, power = {}, 0
  while quantity > 0 do
    local bit = quantity % 2
    if bit == 1 then
      local member = group(article, power) .. tail
      members[#members + 1] = member
      if customer ~= '' then
        members[#members + 1] = '~' .. buyer .. member
      end
    end
    quantity = (quantity - bit) / 2
    power = power + 1
  end
  return members, power
end
