-- The format of the sorted set that stores the reserved quantities. All scores are 0, so the members are
-- ordered lexicographically. Each member concatenates these fields:
--   item, power of two, expiry time, customer, order id
-- A quantity is stored in binary, with one member for each bit that is set: 5 chairs are one member for 2^0
-- and one for 2^2. So the total quantity that expires in a time range takes one ZLEXCOUNT per power of two,
-- however many reservations there are.
-- If the order has a customer, each member is stored a second time, prefixed with "~" and the customer. That
-- allows the same query for one customer.

-- Return the prefix shared by all sorted-set members for this item and power of two.
local function group(article, power)
  return string.format('%d:', #article) .. article .. string.char(64 + power)
end

-- Return the sorted-set members that represent a reserved quantity, and the bit length of that quantity.
local function members_of(article, quantity, expiry, customer, id)
  local customer_prefix = customer == '' and '0:' or string.format('%d:', #customer) .. customer
  local tail = string.format('%014d', expiry) .. customer_prefix .. id
  local members, power = {}, 0
  while quantity > 0 do
    local bit = quantity % 2
    if bit == 1 then
      local member = group(article, power) .. tail
      members[#members + 1] = member
      if customer ~= '' then
        members[#members + 1] = '~' .. customer_prefix .. member
      end
    end
    quantity = (quantity - bit) / 2
    power = power + 1
  end
  return members, power
end
