-- The sliding-window rate limiter. It reserves ("books") the earliest time at which a call fits within all
-- limits of all keys. A call is never booked before the last booking of any key. Times are in microseconds.
-- KEYS     the limiter's key, then the keys of the quotas that the call uses
-- ARGV[1]  packed doubles. For each key: the weight, the number of limits, and each limit's count and period
-- ARGV[2]  the mode. If omitted, book only if the call need not wait.
--          wait      book a future time if necessary; rate/wait.lua lists the other arguments
--          leave     stop waiting; see rate/drop_placeholder.lua
--          peek      report the wait without booking
--          withdraw  cancel a booking; rate/withdraw.lua lists the other arguments
--          reset     delete the keys
-- reply    one of these, where `capacity` is the three numbers described in rate/remaining_capacity.lua:
--          DONE capacity                   booked for now
--          BOOKED capacity wait timestamp  booked for after `wait`; `timestamp` identifies the booking
--          LATER capacity wait delay       not booked yet; ask again after `delay`
--          UNBOOKED capacity wait          not booked
--          DONE                            the reply to leave, withdraw and reset
--
-- Each key is a sorted set with one member per booking, scored by the running total of the weights. A member
-- packs six doubles. The last four carry state to the next call:
--   time           the booked time
--   sum            the running total
--   created        when the booking was made
--   setback        how far the server's clock has been set back
--   longest        the longest period that any caller uses
--   longest_until  when `longest` stops applying: `longest` after the last booking that used that period
--
-- Redis 5 and 6 need replicate_commands() before a script can write after calling TIME.
local _ = redis.replicate_commands and redis.replicate_commands()
local call, unpack_from, format, MEMBER_FORMAT = redis.call, struct.unpack, string.format, '>dddddd'
local demand, mode, clock = ARGV[1], ARGV[2], call('time')
local timestamp = clock[1] * 1000000 + clock[2]

if mode == 'wait' or mode == 'leave' then
-- include rate/drop_placeholder.lua
  if mode == 'leave' then
    return 'DONE'
  end
end

-- Replace the bookings up to `member`, which has the given rank, with one booking that keeps their running
-- total. Its time is 0, so it lies in no window, even that of a longer limit that is added later.
local function trim(key, rank, member)
  call('zremrangebyrank', key, '0', rank)
  call('zadd', key, format('%d', (unpack_from('>d', member, 9))), '\0\0\0\0\0\0\0\0' .. member:sub(9))
end

local logs, wait, position = {}, 0, 1
for index = 1, #KEYS do
  local key = KEYS[index]
  local last = call('zrange', key, '-1', '-1')[1]
  local latest, sum, created, setback, longest, longest_until = 0, 0, 0, 0, 0, 0
  if last then
    latest, sum, created, setback, longest, longest_until = unpack_from(MEMBER_FORMAT, last)
  end
  local now = timestamp + setback
  if now < created then
    now, setback = created, setback + created - now
  end

  local weight, limits, own_longest = 0, 0, 0
  weight, limits, position = unpack_from('>dd', demand, position)
  -- Running totals are exact only up to 2^53. At that point, wait until all bookings have left their windows,
  -- and restart the total from 0.
  local restarts_sum = sum + weight > 2 ^ 53
  local earliest = restarts_sum and latest + longest or latest
  if earliest < now then
    earliest = now
  end
  for _ = 1, limits do
    local count, period
    count, period, position = unpack_from('>dd', demand, position)
    if period > own_longest then
      own_longest = period
      if period > longest and last then
        -- Up to version 0.9.0, the booking that stands for the deleted ones keeps its time. It had expired
        -- when the last booking was made, and its total is more than one call may weigh.
        local first = call('zrange', key, '0', '0')[1]
        local first_at, first_sum = unpack_from('>dd', first)
        if first_at > 0 and first_at + longest <= created and first_sum > math.max(2, count) then
          trim(key, '0', first)
        end
      end
    end
    -- In "peek" mode, `weight` may be the total of all queued waiters, so it can take several periods to fit.
    local extra_periods = weight > count and math.floor((weight - 1) / count) or 0
    local at, excess = earliest, sum + weight - (extra_periods + 1) * count
    local leaving = excess > 0 and call('zrangebyscore', key, format('%d', excess), '+inf', 'LIMIT', '0', '1')[1]
    if leaving then
      at = math.max(at, unpack_from('>d', leaving) + period)
    end
    if at + extra_periods * period - now > wait then
      wait = at + extra_periods * period - now
    end
  end
  logs[index] = {now, latest, sum, weight, setback, longest, longest_until, own_longest, restarts_sum}
end

local books, delay = wait == 0 and mode ~= 'peek', nil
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
-- include rate/remaining_capacity.lua
if delay then
  return format('LATER %d %d %d %d %d', limit, remaining, reset, wait, delay)
elseif not books then
  return format('UNBOOKED %d %d %d %d', limit, remaining, reset, wait)
end

for index = 1, #KEYS do
  local key, now, _, sum, weight, setback, longest, longest_until, own_longest, restarts_sum =
    KEYS[index], unpack(logs[index])
  if own_longest >= longest or now >= longest_until then
    longest, longest_until = own_longest, now + wait + own_longest
  end
  -- Delete up to two expired bookings for each new booking, to spread the cleanup over many calls.
  local third = index > 1 and call('zrange', key, '2', '2')[1] or index == 1 and oldest and oldest[3]
  if restarts_sum then
    -- This booking replaces all earlier bookings, so it must not be withdrawn. Timestamp 0 prevents that.
    sum, timestamp = 0, 0
    call('del', key)
  elseif third and unpack_from('>d', third) + longest <= now then
    trim(key, '2', third)
  end
  sum = sum + weight
  call('zadd', key, format('%d', sum),
    struct.pack(MEMBER_FORMAT, now + wait, sum, now, setback, longest, longest_until))
  call('pexpire', key, format('%d', (wait + longest) / 1000 + 2))
end
if wait == 0 then
  return format('DONE %d %d %d', limit, remaining, reset)
end
return format('BOOKED %d %d %d %d %d', limit, remaining, reset, wait, timestamp)
