-- The queue of the processes that wait for a lock; see redbolt._waiting.server_queue. It is one script, so that the
-- server knows it when a release sends it along by its hash.
-- KEYS[1]  the lock's key
-- KEYS[2]  a sorted set of the tickets, by arrival
-- KEYS[3]  a hash with the place of each ticket, and the turn
-- ARGV[1]  the action: leave, quit or join. The function of that name has its further arguments and its reply.
-- ARGV[2]  the ticket
--
-- Times are in microseconds, unless a name ends in _ms.
-- A place is "mailbox deadline reserved_ms ": the channel on which the waiter listens, when the place lapses unless it
-- is confirmed, and for how long the key is reserved for the ticket, or 0. An "s" follows if the key is a number of
-- free permits. The script of d879968 reads places too.
-- The turn is "remaining since ends ticket": how many turns remain until a free one, when the last free one was, when
-- this one ends, and whose it is.
-- An advice is a word and a time. A message in a mailbox is the ticket and an advice. The words are:
--   reserved  exchange the reservation
--   first     try after that time
--   watch     try when the key changes
--   behind    join again after that time at the latest
--   again     join again
--   free      try without a place
--
-- The row "server: hot Lock" of the instruction meter counts the usual `join` and the usual `leave`. For its sake:
-- - Each run allocates every function whose definition it passes, and every outer variable that such a function uses.
--   So each function names the keys itself, and all that the usual runs do without is inside `general`.
-- - They write a time as two numbers, "%d%09d". "%.0f" is much slower, and "%d" has only 32 bits on some servers.
if not redis.setresp then
  return redis.error_reply('NOQUEUE it cannot send notifications')
end

-- ---- the general rules ----

-- Returns the functions that the usual `leave` and the usual `join` do without.
local function general()
  local call, pcall, format = redis.call, redis.pcall, string.format
  local lock, tickets, places, ticket = KEYS[1], KEYS[2], KEYS[3], ARGV[2]

  -- How long the first waiter has for taking a free lock.
  local TURN = 600000

  -- The value of the lock's key; false unless that is a string.
  local function read_lock()
    return call('type', lock).ok == 'string' and call('get', lock)
  end

  -- Whether the waiter with this place could take the lock, whose key has this PTTL.
  local function is_free_for(place, ttl_ms)
    local has_key = ttl_ms ~= -2
    local wants_permit = string.sub(place, -2) == ' s'
    if wants_permit then
      return has_key and (tonumber(read_lock()) or 0) > 0
    end
    return not has_key
  end

  -- Begin the turn of a waiter. `remaining` and `since` are those of the stored turn, as text; nil if there is none.
  -- Returns the advice for the waiter and when its turn ends; nothing if its process is gone.
  local function begin_turn(waiter, mailbox, reserved_ms, is_free, remaining, since, now)
    -- After so many turns, and one for each waiter, the lock stays free for a share of the time that they took.
    local TURNS, SHARE, LONGEST_FREE = 16, 1 / 16, 110000
    remaining = tonumber(remaining) or TURNS
    since = since or format('%.0f', now)
    local is_free_turn = is_free and remaining == 0

    local advice, pause, length = 'first 0', 0, TURN
    if is_free_turn then
      pause = math.min(math.floor(math.max(now - since, 0) * SHARE), LONGEST_FREE)
      advice = format('first %d', pause)
    elseif is_free and reserved_ms ~= '0' and call('set', lock, waiter, 'NX', 'PX', reserved_ms) then
      advice, length = 'reserved 0', reserved_ms * 1000
    elseif not is_free then
      advice, length = 'watch 0', 0
    end

    local needs_message = mailbox and waiter ~= ticket
    if needs_message and pcall('publish', mailbox, waiter .. ' ' .. advice) == 0 then
      if advice == 'reserved 0' then
        call('del', lock)
      end
      return nil
    end

    if is_free_turn then
      remaining = TURNS + call('zrank', tickets, call('zrange', tickets, '-1', '-1')[1])
      since = format('%.0f', now + pause)
    elseif remaining > 0 then
      remaining = remaining - 1
    end
    local ends = now + pause + length
    call('hset', places, 'turn', format('%d %s %.0f %s', remaining, since, ends, waiter))
    return advice, ends
  end

  -- Serve the waiter `first`; while the first loses its place, serve the next. With `is_strict`, a waiter also loses
  -- its place by leaving the lock free for its whole turn. `place` and `turn` are nil unless the caller has read them.
  -- Returns the ticket that is served, the advice for it, when its turn ends, and whether the lock is free for it;
  -- nothing if nobody is left.
  local function advance(first, ttl_ms, now, is_strict, place, turn)
    turn = turn or call('hget', places, 'turn') or ''
    local remaining, since, served_until, served = string.match(turn, '^(%d+) (%d+) (%d+) (.*)')

    repeat
      place = place or call('hget', places, first) or ''
      local mailbox, deadline, reserved_ms = string.match(place, '^(redbolt_mailbox:%x+) (%d+) (%d+)')
      local is_free = is_free_for(place, ttl_ms)
      local ends = first == served and tonumber(served_until)

      -- All that serves the waiters of d879968. They do not confirm their places, which have a short number in place of
      -- a deadline. Once they are first they watch the key, and have no place and so no mailbox.
      local SHORT_NUMBER_DIGITS, STAYS_FIRST = 12, 3000000
      local has_old_format = not deadline or #deadline <= SHORT_NUMBER_DIGITS
      local finish_old_format
      if has_old_format then
        deadline = ends and ends + STAYS_FIRST or now
        reserved_ms = reserved_ms or '0'
        function finish_old_format()
          if mailbox then
            call('hdel', places, first)
          elseif not served then
            -- Storing the first turn may have created the hash.
            call('pexpire', places, math.max(call('pttl', tickets), 1))
          end
        end
      end

      local advice
      local has_missed = ends and is_free and now >= ends
      if first ~= ticket and (is_strict and has_missed or now > tonumber(deadline)) then
        pcall('publish', mailbox or 'redbolt_mailbox:', first .. ' again 0')
      elseif ends and not has_missed then
        advice = is_free and format('first %d', math.max(ends - TURN - now, 0)) or 'watch 0'
      else
        advice, ends = begin_turn(first, mailbox, reserved_ms, is_free, remaining, since, now)
      end

      if advice then
        if has_old_format then
          finish_old_format()
        end
        return first, advice, ends, is_free
      end

      call('zrem', tickets, first)
      call('hdel', places, first)
      first = call('zrange', tickets, '0', '0')[1]
      place = nil
    until not first
  end

  return {read_lock = read_lock, is_free_for = is_free_for, advance = advance}
end

-- ---- leave and quit ----

local action = ARGV[1]
if action == 'leave' or action == 'quit' then
  -- Give up the place, and serve the next waiter.
  -- reply  1 if others wait, else 0
  local function leave(ticket)
    -- The usual turn: reserve the free lock for a waiter with a valid place, whose turn has not begun and is not a free
    -- one. Returns whether that is done. If not, the keys are as they were, and `advance` decides.
    local function pass_on(first, place, turn, now)
      local call, format, match = redis.call, string.format, string.match
      local lock, places = KEYS[1], KEYS[3]
      local mailbox, deadline, reserved_ms = match(place, '^(redbolt_mailbox:%x+) (%d+) ([1-9]%d*) $')
      local remaining, since = match(turn, '^([1-9]%d*) (%d+)')
      local is_due = mailbox and remaining and deadline - now >= 0 and string.sub(turn, -#first) ~= first
      if not (is_due and call('set', lock, first, 'NX', 'PX', reserved_ms)) then
        return false
      end

      if redis.pcall('publish', mailbox, first .. ' reserved 0') == 0 then
        call('del', lock)
        return false
      end

      local ends = now + reserved_ms * 1000
      local low = ends % 1e9
      local ends_text = format(' %d%09d ', (ends - low) / 1e9, low)
      call('hset', places, 'turn', format('%d ', remaining - 1) .. since .. ends_text .. first)
      return true
    end

    local call, lock, tickets, places = redis.call, KEYS[1], KEYS[2], KEYS[3]
    call('zrem', tickets, ticket)
    call('hdel', places, ticket)

    local first = call('zrange', tickets, '0', '0')[1]
    if first then
      local time = call('time')
      local now = time[1] * 1e6 + time[2]
      local place = call('hget', places, first) or ''
      local turn = call('hget', places, 'turn') or ''
      if pass_on(first, place, turn, now) or general().advance(first, call('pttl', lock), now, false, place, turn) then
        return 1
      end
    end

    call('del', places)
    return 0
  end

  if action == 'leave' then
    return leave(ARGV[2])
  end

  -- As `leave`, and a reservation for the ticket is deleted.
  local function quit(ticket)
    if general().read_lock() == ticket then
      redis.call('del', KEYS[1])
    end
    return leave(ticket)
  end

  return quit(ARGV[2])
end

-- ---- join ----

-- Take a place, or confirm it.
-- ARGV[3]  the ticket's arrival; or nothing for now; or "?" for now, unless the lock is free and nobody waits
-- ARGV[4]  the request: its place, with the milliseconds for which that lasts in place of the deadline
-- ARGV[5]  1 to check the user's rights
-- ARGV[6]  for how many milliseconds the queue outlives the key
-- reply    a status with an advice and the arrival
local function join(ticket, arrival, request, checks_rights, outlives_ms)
  local call, format = redis.call, string.format
  local lock, tickets, places = KEYS[1], KEYS[2], KEYS[3]
  local LONGEST_PAUSE, LONGEST_TTL_MS, DISTANT_MS = 3000000, 3600000, 50000
  local TURN_MS = 600
  local is_new = arrival == '' or arrival == '?'
  local ttl_ms = call('pttl', lock)

  local has_key = ttl_ms ~= -2
  local may_be_free = not has_key or string.sub(request, -1) == 's'
  if arrival == '?' and may_be_free and general().is_free_for(request, ttl_ms)
      and not call('zrange', tickets, '0', '0')[1] then
    return {ok = 'free 0 0'}
  end

  local may = checks_rights and redis.acl_check_cmd
  if may and not (may('zrem', tickets, 0) and may('hget', places, 0) and may('zrank', tickets, 0)
      and may('zrange', tickets, 0, 0) and may('pexpire', tickets, 0) and may('hdel', places, 0) and may('type', lock)
      and may('hset', places, 0, 0) and may('del', places) and may('publish', 'redbolt_mailbox:', 0)) then
    return redis.error_reply('NOQUEUE the user lacks rights for it')
  end

  if not is_new and has_key and general().read_lock() == ticket then
    return {ok = 'reserved 0 ' .. arrival}
  end

  local time = call('time')
  local now = time[1] * 1e6 + time[2]
  if is_new then
    local micros = #time[2] == 6 and time[2] or format('%06d', time[2])
    arrival = time[1] .. micros
  end

  local mailbox, lasts_ms, terms = string.match(request, '^(%S+) (%d+)(.*)')
  local deadline = now + lasts_ms * 1000
  local low = deadline % 1e9
  local place = mailbox .. format(' %d%09d', (deadline - low) / 1e9, low) .. terms

  -- A newcomer leaves a distant expiry alone. A new key gets its expiry at once, as the next command may be refused.
  local renews = not is_new or call('pttl', places) < DISTANT_MS
  local life = renews and format('%d', math.min(math.max(ttl_ms, 0), LONGEST_TTL_MS) + outlives_ms)
  call('zadd', tickets, arrival, ticket)
  if renews then
    call('pexpire', tickets, life)
  end
  call('hset', places, ticket, place)
  if renews then
    call('pexpire', places, life)
  end

  local rank = call('zrank', tickets, ticket)
  if rank == 0 and not renews then
    -- The set may be new beside an old hash, after an eviction.
    call('pexpire', tickets, call('pttl', places))
  end

  -- A waiter behind others looks again when the first one's turn ends, or when the key expires.
  local expires_soon = ttl_ms >= 0 and ttl_ms <= TURN_MS
  local pause = LONGEST_PAUSE
  if is_new and rank > 0 and ttl_ms >= 0 then
    -- A newcomer at a lock that is held changes nothing for the first.
    if rank == 1 or expires_soon then
      pause = ttl_ms * 1000
    end
  else
    -- A newcomer is not strict with the first: it may have released the lock itself, a moment ago.
    local head = rank == 0 and ticket or call('zrange', tickets, '0', '0')[1]
    local first, advice, ends, is_free = general().advance(head, ttl_ms, now, not is_new)
    if first == ticket then
      return {ok = advice .. ' ' .. arrival}
    elseif now < ends and (is_free or expires_soon) then
      pause = ends - now
    elseif ttl_ms >= 0 and rank == 1 then
      pause = ttl_ms * 1000
    end
  end

  -- The usual reply is written out, because formatting is slow.
  if pause >= LONGEST_PAUSE then
    return {ok = 'behind 3000000 ' .. arrival}
  end
  return {ok = format('behind %d ', pause) .. arrival}
end

return join(ARGV[2], ARGV[3], ARGV[4], ARGV[5] == '1', ARGV[6])
