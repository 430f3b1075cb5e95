-- include now.lua
-- Read the server's clock.
-- KEYS[1]  any key; it only selects the server in a cluster
-- ARGV     none
-- reply    a status with the Unix time in milliseconds
return {ok = string.format('%.0f', now)}
