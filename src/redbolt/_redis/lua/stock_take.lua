local sign = -1
-- include stock_change.lua
