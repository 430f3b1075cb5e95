-- A script that does nothing. The engine truncates the reply to the first command of a request, but not the
-- replies to the commands pipelined after it. So a script with a long reply is pipelined after this one.
-- KEYS[1]  any key of the stock
-- ARGV     none
-- reply    "LONG"
return 'LONG'
