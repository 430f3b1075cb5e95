-- Read the records of ids. See include/call.lua for the keys and arguments: in place of the counts come the records.
-- reply  "DONE records", as JSON, with false for an id that is not known. If they are large, it has only the first ones
-- include stock/include/call.lua
-- include stock/include/states.lua
-- include stock/include/records.lua

local MAX_BYTES = 16000
local call = read_call()
local records, bytes = {}, 0
for i, line in ipairs(call.lines) do
  local record = redis.call('get', line.key)
  if record and parse_record(call, record).is_over then
    record = string.gsub(record, '^reserved', 'expired')
  end
  records[i] = record

  bytes = bytes + #(record or '')
  if bytes > MAX_BYTES then
    break
  end
end
return 'DONE ' .. cjson.encode(records)
