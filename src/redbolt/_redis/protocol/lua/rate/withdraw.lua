-- Part of rate.lua. Cancel a booking that is not due yet. Later bookings keep their times, and the cancelled
-- weight is subtracted from their running totals. Only the last 128 bookings are searched.
-- ARGV[3]  the booking's timestamp, which is the server's time when the booking was made
-- ARGV[4]  the booking's wait, from the BOOKED reply
local booked_timestamp, booked_wait = tonumber(ARGV[3]), tonumber(ARGV[4])
for index, key in ipairs(KEYS) do
  local now, weight = logs[index][1], logs[index][4]
  local members = call('zrange', key, '-128', '-1')
  for rank = #members, 1, -1 do
    local at, sum, created, setback = unpack_from(MEMBER_FORMAT, members[rank])
    if at <= now then
      break
    end
    local before = rank > 1 and unpack_from('>d', members[rank - 1], 9) or 0
    if created - setback == booked_timestamp and at - created == booked_wait and sum - before == weight then
      call('zremrangebyrank', key, format('%d', rank - #members - 1), '-1')
      for later = rank + 1, #members do
        local member = members[later]
        local lower = unpack_from('>d', member, 9) - weight
        call('zadd', key, format('%d', lower), member:sub(1, 8) .. struct.pack('>d', lower) .. member:sub(17))
      end
      -- If all members were removed above, the key was recreated without its TTL.
      if rank == 1 and #members > 1 then
        call('pexpire', key, format('%d', (logs[index][2] - now + logs[index][6]) / 1000 + 2))
      end
      break
    end
  end
end
