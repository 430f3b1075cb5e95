-- A no-op that is pipelined before a script with a long result, in the same packet. The engine keeps only a
-- short text from a request's first reply, but returns the full replies of the commands pipelined after it.
-- KEYS[1]  any key of the stock
-- ARGV     none
-- reply    "LONG"
return 'LONG'
