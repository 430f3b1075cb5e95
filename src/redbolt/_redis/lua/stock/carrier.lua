-- Leads a request whose answer is too long for a vote. The script that reads it follows in the same packet.
-- KEYS[1]  any key of the stock
-- reply    LONG
return 'LONG'
