-- A hold is what a reservation keeps of one article. The holds are in a sorted set in which all scores are 0.
-- A quantity is split into powers of two, with a member for each:
--   article, power, end, customer, id     and, for a customer, the same again behind "~" and the customer
-- So one ZLEXCOUNT for each power adds up the holds that end within some time, however many they are.

-- How the members of an article and a power begin.
local function group(article, power)
  return string.format('%d:', #article) .. article .. string.char(64 + power)
end

-- The members of a hold, and how many powers it needs.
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
