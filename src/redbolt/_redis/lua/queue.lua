-- The queue of the processes that wait for a lock; see redbolt._waiting.server_queue. It is one script, so that the
-- server knows it when a release sends it along by its hash.
-- KEYS[1] the lock's key   KEYS[2] the tickets, by arrival   KEYS[3] a hash with the place of each ticket, and the turn
-- ARGV[1] what to do   ARGV[2] the ticket
--   join: ARGV[3] its arrival; or nothing for now; or "?" for now, unless the lock is free and nobody waits
--     ARGV[4] its place, with a number of milliseconds for the deadline   ARGV[5] 1 to check the user's rights
--     ARGV[6] for how many milliseconds the queue outlives the key
--     reply: a status with a word, microseconds and the arrival
--   leave: reply: 1 if others wait, else 0
--   quit: as leave, and a reservation for the ticket is deleted
-- A message has the ticket, a word and microseconds. The words are:
--   reserved: exchange the reservation   first: try after that time   watch: try when the key changes
--   behind: join again after that time at the latest   again: join again   free: try without a place
-- A place is "mailbox deadline milliseconds ": for how long the key is reserved for the ticket, or 0. An "s" follows if
-- the key is a number of free permits. The script of d879968 reads that too. Its waiters have a small number instead of
-- a deadline, since they do not confirm their places, and no place once they are first.
local call, pcall, format = redis.call, redis.pcall, string.format
local lock, tickets, places, action, ticket, arrival = KEYS[1], KEYS[2], KEYS[3], ARGV[1], ARGV[2], ARGV[3]
-- In microseconds: how long the first has for taking a free lock, and how long one without a deadline stays first.
local TURN, LONG = 600000, 3000000
-- After so many turns, and one for each waiter, the lock stays free for a share of the time that they took.
local TURNS, SHARE, LONGEST_FREE = 16, 1 / 16, 110000

if not redis.setresp then
  return redis.error_reply('NOQUEUE it cannot send notifications')
end
local left = call('pttl', lock)
local function value()
  return left ~= -2 and call('type', lock).ok == 'string' and call('get', lock)
end
local function is_free(place)
  if string.sub(place, -2) == ' s' then
    return (tonumber(value()) or 0) > 0
  end
  return left == -2
end

local is_new = arrival == '' or arrival == '?'
if arrival == '?' and is_free(ARGV[4]) and not call('zrange', tickets, '0', '0')[1] then
  return {ok = 'free 0 0'}
end
local may = ARGV[5] == '1' and redis.acl_check_cmd
if may and not (may('zrem', tickets, 0) and may('hget', places, 0) and may('zrank', tickets, 0)
    and may('zrange', tickets, 0, 0) and may('pexpire', tickets, 0) and may('hdel', places, 0) and may('type', lock)
    and may('hset', places, 0, 0) and may('del', places) and may('publish', 'redbolt_mailbox:', 0)) then
  return redis.error_reply('NOQUEUE the user lacks rights for it')
end
local time = call('time')
local now, rank = time[1] * 1000000 + time[2], nil

if action == 'join' then
  if is_new then
    arrival = format('%.0f', now)
  elseif value() == ticket then
    return {ok = 'reserved 0 ' .. arrival}
  end
  local life = format('%d', math.min(math.max(left, 0), 3600000) + ARGV[6])
  call('zadd', tickets, arrival, ticket)
  call('pexpire', tickets, life)
  local mailbox, ms, terms = string.match(ARGV[4], '^(%S+) (%d+) (.*)')
  call('hset', places, ticket, format('%s %.0f %s', mailbox, now + ms * 1000, terms))
  call('pexpire', places, life)
  rank = call('zrank', tickets, ticket)
  if is_new and rank > 0 and left >= 0 then
    local pause = (rank == 1 or left * 1000 <= TURN) and math.min(left * 1000, LONG) or LONG
    return {ok = format('behind %d %s', pause, arrival)}
  end
else
  call('zrem', tickets, ticket)
  call('hdel', places, ticket)
  if action == 'quit' and value() == ticket then
    call('del', lock)
    left = -2
  end
end

-- The turn: how many remain until a free one, when the last free one was, when this one ends, and whose it is.
local remaining, since, ends, served = string.match(call('hget', places, 'turn') or '', '^(%d+) (%d+) (%d+) (.*)')
remaining, since, ends = tonumber(remaining) or TURNS, tonumber(since) or now, tonumber(ends) or 0

-- Begin the turn of a ticket. Returns the message for it; nothing if its process is gone.
local function serve(first, mailbox, lease, free)
  local word, pause, turn = free and 'first' or 'watch', 0, TURN
  if free and remaining == 0 then
    pause = math.min(math.floor(math.max(now - since, 0) * SHARE), LONGEST_FREE)
  elseif free and lease ~= '0' and call('set', lock, first, 'NX', 'PX', lease) then
    word, turn = 'reserved', lease * 1000
  end
  local message = format('%s %d', word, pause)
  if mailbox and first ~= ticket and pcall('publish', mailbox, first .. ' ' .. message) == 0 then
    if word == 'reserved' then
      call('del', lock)
    end
    return nil
  end
  if free and remaining == 0 then
    remaining, since = TURNS + call('zrank', tickets, call('zrange', tickets, '-1', '-1')[1]), now + pause
  elseif remaining > 0 then
    remaining = remaining - 1
  end
  ends, served = free and now + pause + turn or now, first
  local is_added = call('hset', places, 'turn', format('%d %.0f %.0f %s', remaining, since, ends, first)) == 1
  if is_added and not mailbox then
    call('pexpire', places, math.max(call('pttl', tickets), 1))
  end
  return message
end

local first, free, message
repeat
  first = call('zrange', tickets, '0', '0')[1]
  if not first then
    call('del', places)
    return 0
  end
  local place = call('hget', places, first) or ''
  local mailbox, deadline, lease = string.match(place, '^(redbolt_mailbox:%x+) (%d+) (%d+)')
  local is_confirmed, is_served = #(deadline or '') > 12, first == served
  free, deadline = is_free(place), is_confirmed and tonumber(deadline) or is_served and ends + LONG or now
-- A newcomer does not judge the first: it may have released the lock itself, a moment ago.
  local has_missed = is_served and free and now >= ends and action == 'join' and not is_new
  if first ~= ticket and (has_missed or now > deadline) then
    pcall('publish', mailbox or 'redbolt_mailbox:', first .. ' again 0')
  elseif is_served and (now < ends or not free) then
    message = free and format('first %d', math.max(ends - TURN - now, 0)) or 'watch 0'
  else
    message = serve(first, mailbox, lease or '0', free)
  end
  if not message then
    call('zrem', tickets, first)
  end
  if mailbox and not (message and is_confirmed) then
    call('hdel', places, first)
  end
until message

if action ~= 'join' then
  return 1
end
if first ~= ticket then
  local pause = LONG
  if now < ends and (free or left * 1000 <= TURN and left >= 0) then
    pause = math.min(ends - now, pause)
  elseif left >= 0 and rank == 1 then
    pause = math.min(left * 1000, pause)
  end
  message = format('behind %d', pause)
end
return {ok = message .. ' ' .. arrival}
