-- Read a page of the ids that have a record.
-- KEYS, ARGV  see include/call.lua. KEYS[2] is the prefix of the records' keys
-- options     cursor: "0", or "run:position": the server's run id, and where its SCAN goes on
-- reply       "DONE page", where page is a JSON array of the next cursor, and then the ids. If the server refuses
--             SCAN, it has false and the error
-- include stock/include/call.lua
-- include evictions.lua

local MAX_BYTES = 300000  -- see read_page.lua

local call = read_call()
local pattern = string.gsub(call.record, '[%*%?%[%]\\]', '\\%0') .. '*'
-- After a restart or a failover, the keys are in another order, so the scan begins again.
local run = string.match(read_info('server'), '\nrun_id:(%x+)') or ''
local position = string.match(call.options.cursor, '^' .. run .. ':(.+)') or '0'
local page, bytes = {'0'}, 0
for _ = 1, 100 do
  local reply = redis.pcall('scan', position, 'MATCH', pattern, 'COUNT', '50')
  if reply.err then
    return 'DONE ' .. cjson.encode({false, reply.err})
  end
  position = reply[1]
  for _, key in ipairs(reply[2]) do
    page[#page + 1] = string.sub(key, #call.record + 1)
    bytes = bytes + #key - #call.record
  end
  if position == '0' or bytes > MAX_BYTES then
    break
  end
end
if position ~= '0' then
  page[1] = run .. ':' .. position
end
return 'DONE ' .. cjson.encode(page)
