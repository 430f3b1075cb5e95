-- A no-op that starts a request whose result is too long for the engine's vote text. The script that reads
-- the result is pipelined after it, in the same packet.
-- KEYS[1]  any key of the stock
-- ARGV     none
-- reply    "LONG"
return 'LONG'
