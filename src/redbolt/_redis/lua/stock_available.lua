-- The count of one article, with the goods of expired reservations. Nothing is written.
-- reply: "DONE count", or "BAD 7" if its key holds something else
local function tools()
-- include stock_names.lua
-- include stock_holds.lua
  return expired
end
-- include stock_names.lua
local i, T = 1, nil
-- include stock_count.lua
return count and format('DONE %d', count + (state and T(ARGV[5], state) or 0)) or 'BAD 7'
