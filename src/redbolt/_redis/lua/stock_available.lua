-- include stock.lua
-- The count of one article, with the goods of expired reservations. Nothing is written.
-- reply: "DONE count"
local lines, problem = read_counts()
return lines and format('DONE %d', lines[1].count) or problem
