-- Read a page of the ids that have a record.
-- KEYS, ARGV  see include/call.lua. KEYS[2] is the prefix of the records' keys
-- options     cursor: where SCAN goes on
-- reply       "DONE page", where page is a JSON array of the next cursor, and then the ids. If the server refuses
--             SCAN, it has false and the error
-- include stock/include/call.lua

local MAX_BYTES = 300000  -- see read_page.lua

local call = read_call()
local pattern = string.gsub(call.record, '[%*%?%[%]\\]', '\\%0') .. '*'
local page, bytes = {call.options.cursor}, 0
for _ = 1, 100 do
  local reply = redis.pcall('scan', page[1], 'MATCH', pattern, 'COUNT', '50')
  if reply.err then
    return 'DONE ' .. cjson.encode({false, reply.err})
  end
  page[1] = reply[1]
  for _, key in ipairs(reply[2]) do
    page[#page + 1] = string.sub(key, #call.record + 1)
    bytes = bytes + #key - #call.record
  end
  if page[1] == '0' or bytes > MAX_BYTES then
    break
  end
end
return 'DONE ' .. cjson.encode(page)
