-- Take back a booking whose time has not come. Later ones keep their times, and their sums lose its weight.
-- ARGV[3] its stamp: the server's clock when it was made   ARGV[4] its wait
-- A booking with very many behind it stays.
local booked_stamp, booked_wait = tonumber(ARGV[3]), tonumber(ARGV[4])
for index, key in ipairs(KEYS) do
  local now, weight = logs[index][1], logs[index][4]
  local members = call('zrange', key, '-128', '-1')
  for rank = #members, 1, -1 do
    local at, sum, made, setback = unpack_from(FORM, members[rank])
    if at <= now then
      break
    end
    local before = rank > 1 and unpack_from('>d', members[rank - 1], 9) or 0
    if made - setback == booked_stamp and at - made == booked_wait and sum - before == weight then
      call('zremrangebyrank', key, format('%d', rank - #members - 1), '-1')
      for later = rank + 1, #members do
        local member = members[later]
        local lower = unpack_from('>d', member, 9) - weight
        call('zadd', key, format('%d', lower), member:sub(1, 8) .. struct.pack('>d', lower) .. member:sub(17))
      end
      -- A key that was empty in between has lost its expiry.
      if rank == 1 and #members > 1 then
        call('pexpire', key, format('%d', (logs[index][2] - now + logs[index][6]) / 1000 + 2))
      end
      break
    end
  end
end
