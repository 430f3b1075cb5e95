-- Book the earliest time at which a call fits into all limits of all keys, and not before their last bookings.
-- KEYS the limiter, then the quotas that the call uses. Each is a sorted set with a member for each booking. Its score
-- is the sum of all weights up to it
-- ARGV[1] doubles. For each key: the weight, the number of limits, and each limit's count and period
-- ARGV[2] none: book only if there is no wait. Else 'wait', 'leave', 'peek', 'withdraw' or 'reset'; see rate/
-- reply: "DONE standing" for a booking without a wait, "BOOKED standing wait stamp", "LATER standing wait pause", or
-- "UNBOOKED standing wait". The standing is described in rate/standing.lua. Times are in microseconds
-- A member has its time and its sum, and what the next call needs: when it was made, by how much the server's clock has
-- been set back, and the longest period of all callers, which applies until that period has passed without its caller.
-- Redis 5 and 6 let a script write behind TIME only after this call.
local _ = redis.replicate_commands and redis.replicate_commands()
local call, unpack_from, format, FORM = redis.call, struct.unpack, string.format, '>dddddd'
local plan, mode, clock = ARGV[1], ARGV[2], call('time')
local stamp = clock[1] * 1000000 + clock[2]

if mode == 'wait' or mode == 'leave' then
-- include rate/drop_place.lua
  if mode == 'leave' then
    return 'DONE'
  end
end

local logs, wait, position = {}, 0, 1
for index = 1, #KEYS do
  local key = KEYS[index]
  local last = call('zrange', key, '-1', '-1')[1]
  local latest, sum, made, setback, longest, lapses = 0, 0, 0, 0, 0, 0
  if last then
    latest, sum, made, setback, longest, lapses = unpack_from(FORM, last)
  end
  local now = stamp + setback
  if now < made then
    now, setback = made, setback + made - now
  end

  local weight, limits, own = 0, 0, 0
  weight, limits, position = unpack_from('>dd', plan, position)
  -- Sums are exact only up to 2^53. They begin anew when all bookings have left their windows.
  local begins_anew = sum + weight > 2 ^ 53
  local earliest = begins_anew and latest + longest or latest
  if earliest < now then
    earliest = now
  end
  for _ = 1, limits do
    local count, period
    count, period, position = unpack_from('>dd', plan, position)
    if period > own then
      own = period
    end
    -- A peek may ask for the weight of a whole line of waiters, which takes several periods.
    local laps = weight > count and math.floor((weight - 1) / count) or 0
    local at, excess = earliest, sum + weight - (laps + 1) * count
    local leaving = excess > 0 and call('zrangebyscore', key, format('%d', excess), '+inf', 'LIMIT', '0', '1')[1]
    if leaving then
      at = math.max(at, unpack_from('>d', leaving) + period)
    end
    if at + laps * period - now > wait then
      wait = at + laps * period - now
    end
  end
  logs[index] = {now, latest, sum, weight, setback, longest, lapses, own, begins_anew}
end

local books, pause = wait == 0 and mode ~= 'peek', nil
if mode == 'reset' then
  call('del', unpack(KEYS))
  return 'DONE'
elseif mode == 'withdraw' then
-- include rate/withdraw.lua
  return 'DONE'
elseif mode == 'wait' then
-- include rate/wait.lua
end

local oldest = logs[1][3] > 0 and call('zrange', KEYS[1], '0', '2')
-- include rate/standing.lua
if pause then
  return format('LATER %d %d %d %d %d', limit, remaining, reset, wait, pause)
elseif not books then
  return format('UNBOOKED %d %d %d %d', limit, remaining, reset, wait)
end

for index = 1, #KEYS do
  local key, now, _, sum, weight, setback, longest, lapses, own, begins_anew = KEYS[index], unpack(logs[index])
  if own >= longest or now >= lapses then
    longest, lapses = own, now + wait + own
  end
  -- Two go for each that comes, so no call has much to delete. The last one that is too old stays: a search for a sum
  -- that is gone must find one that is too old, too.
  local third = index > 1 and call('zrange', key, '2', '2')[1] or index == 1 and oldest and oldest[3]
  if begins_anew then
    -- Only this booking stands for the earlier ones now, so it gets no stamp by which to withdraw it.
    sum, stamp = 0, 0
    call('del', key)
  elseif third and unpack_from('>d', third) + longest <= now then
    call('zremrangebyrank', key, '0', '1')
  end
  sum = sum + weight
  call('zadd', key, format('%d', sum), struct.pack(FORM, now + wait, sum, now, setback, longest, lapses))
  call('pexpire', key, format('%d', (wait + longest) / 1000 + 2))
end
if wait == 0 then
  return format('DONE %d %d %d', limit, remaining, reset)
end
return format('BOOKED %d %d %d %d %d', limit, remaining, reset, wait, stamp)
