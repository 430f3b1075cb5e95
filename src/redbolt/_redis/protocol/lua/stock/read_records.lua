-- Read the records of several orders; see include/records.lua.
-- KEYS, ARGV  see include/call.lua, except that KEYS[4 + i] is the record of order i
-- reply       "DONE records", where records is a JSON array with false for each unknown id. The array ends
--             early once the records exceed MAX_BYTES.
-- include stock/include/call.lua
-- include stock/include/expiry_metadata.lua
-- include stock/include/records.lua

local MAX_BYTES = 16000
local call = read_call()
local records, bytes = {}, 0
for i, line in ipairs(call.lines) do
  local record = redis.call('get', line.key)
  if record and parse_record(call, record).is_expired then
    record = string.gsub(record, '^reserved', 'expired')
  end
  records[i] = record

  bytes = bytes + #(record or '')
  if bytes > MAX_BYTES then
    break
  end
end
return 'DONE ' .. cjson.encode(records)
