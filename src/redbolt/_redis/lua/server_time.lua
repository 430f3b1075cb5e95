-- include now.lua
-- Read the clock of the server.
-- KEYS[1] selects the server in a cluster   no ARGV
-- reply: a status with the milliseconds since 1970
return {ok = string.format('%.0f', now)}
