-- Book the earliest time at which a weight fits into all limits, and not before the last booking.
-- KEYS[1] a sorted set with a member for each booking. Its score is the sum of all weights up to it
-- ARGV[1] the weight   ARGV[2] the longest wait   then each limit and its period. Times are in microseconds
-- reply: "DONE wait", or "REFUSED wait" if that is too long; nothing is written then
-- A member has its time and its sum, and what the next call needs: when it was made, by how much the server's clock has
-- been set back, and the longest period of all callers, which applies until that period has passed without its caller.
-- Redis 5 and 6 let a script write behind TIME only after this call.
local _ = redis.replicate_commands and redis.replicate_commands()
local call, key, weight, FORM = redis.call, KEYS[1], tonumber(ARGV[1]), '>dddddd'
local clock, last = call('time'), call('zrange', key, '-1', '-1')[1]
local at, sum, made, setback, longest, lapses = 0, 0, 0, 0, 0, 0
if last then
  at, sum, made, setback, longest, lapses = struct.unpack(FORM, last)
end
local now = clock[1] * 1000000 + clock[2] + setback
if now < made then
  now, setback = made, setback + made - now
end
-- Sums are exact only up to 2^53. They begin anew when all bookings have left their windows.
local begins_anew = sum + weight > 2 ^ 53
at = math.max(now, begins_anew and at + longest or at)
local own = 0
for i = 3, #ARGV, 2 do
  local excess, period = sum + weight - ARGV[i], tonumber(ARGV[i + 1])
  own = math.max(own, period)
  local leaving = excess > 0 and call('zrangebyscore', key, string.format('%d', excess), '+inf', 'LIMIT', '0', '1')[1]
  if leaving then
    at = math.max(at, struct.unpack('>d', leaving) + period)
  end
end
if at - now > tonumber(ARGV[2]) then
  return string.format('REFUSED %d', at - now)
end
if own >= longest or now >= lapses then
  longest, lapses = own, at + own
end
if begins_anew then
  sum = 0
  call('del', key)
end
call('zadd', key, string.format('%d', sum + weight), struct.pack(FORM, at, sum + weight, now, setback, longest, lapses))
-- Two go for each that comes, so no call has much to delete. The last one that is too old stays: a search for a sum
-- that is gone must find one that is too old, too.
local third = call('zrange', key, '2', '2')[1]
if third and struct.unpack('>d', third) + longest <= now then
  call('zremrangebyrank', key, '0', '1')
end
call('pexpire', key, string.format('%d', (at - now + longest) / 1000 + 2))
return string.format('DONE %d', at - now)
