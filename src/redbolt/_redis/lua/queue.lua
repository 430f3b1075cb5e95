-- The queue of the processes that wait for a lock; see redbolt._waiting.server_queue. It is one script, so that the
-- server knows it when a release sends it along by its hash.
-- KEYS[1]  the lock's key
-- KEYS[2]  a sorted set of the tickets, by arrival
-- KEYS[3]  a hash with the place of each ticket, and the turn. A newcomer adds the empty field "expires", which
--          shows later ones that the hash has an expiry.
-- KEYS[4], KEYS[5]  leave: the two doors; see redbolt._waiting.doors. A door is open while its sorted set has a member.
--          The turns use them alternately, so that a late waiter's member is not taken by the one behind it.
-- ARGV[1]  the action:
--            leave  give up the place, and serve the next waiter
--            quit   as `leave`, and a reservation for the ticket is deleted
--            join   take a place, or confirm it
-- ARGV[2]  the ticket
-- ARGV[3]  join: the ticket's arrival; or nothing for now; or "?" for now, unless the lock is free and nobody waits.
--          A "!" before any of these asks for a check of the user's rights.
-- ARGV[4]  join: its place, with "%d" for the deadline
-- ARGV[5]  join: for how many milliseconds the place lasts
-- reply    leave and quit: 1 if others wait, else 0. join: a status with an advice and the arrival
--
-- Times are in microseconds, unless a name ends in _ms.
-- A place is "mailbox deadline reserved_ms ": the channel on which the waiter listens, when the place lapses unless it
-- is confirmed, and for how long the key is reserved for the ticket, or 0. An "s" follows if the key is a number of
-- free permits. The script of 0.1.0-3 reads places too. A zero before the deadline says that the ticket's leave opens
-- doors, and two that its waiter would also wait at one. Earlier scripts read such a place on their fast path.
-- The turn is "remaining since ends ticket": how many turns remain until a free one, when the last free one was, when
-- this one ends, and whose it is.
-- An advice is a word and a time. A message in a mailbox is the ticket and an advice. The words are:
--   reserved  exchange the reservation
--   first     try after that time
--   watch     try when the key changes
--   behind    join again after that time at the latest
--   again     join again
--   free      try without a place
--   next      wait at the door with this number, and then exchange. Only a waiter that would do so gets it.
--
-- Every waiter of a hot lock waits for the fast paths of leave and join, and the row "server: hot Lock" of the
-- instruction meter counts them. For their sake:
-- - They come first, and use only one function of this script: a run allocates each function whose definition it passes.
--   What they cannot finish goes on under the general rules, with what they have read.
-- - A time is written with "%d", because "%.0f" is much slower. On some servers "%d" has only 32 bits, which shows in
--   the length of its result.
if not redis.setresp then
  return redis.error_reply('NOQUEUE it cannot send notifications')
end

local try_lua = pcall
local call, pcall, format, match = redis.call, redis.pcall, string.format, string.match
local lock, tickets, places, action, ticket = KEYS[1], KEYS[2], KEYS[3], ARGV[1], ARGV[2]
local MAX_CHARS_32_BITS = 11
local now  -- the server's clock, once it has been read

-- Tell a waiter to wait at the door that the next leave opens, unless that leave begins a free turn. `remaining` is that
-- of the turn which has just begun.
local function invite(waiter, remaining)
  local place = waiter and remaining > 0 and call('hget', places, waiter)
  local mailbox = place and match(place, '^(redbolt_mailbox:%x+) 00')
  local door, may = KEYS[4 + remaining % 2], redis.acl_check_cmd
  if mailbox and (not may or select(2, try_lua(may, 'bzpopmin', door, '0')) == true) then
    call('del', door)
    pcall('publish', mailbox, waiter .. (remaining % 2 == 0 and ' next 0' or ' next 1'))
  end
end

-- ---- leave: the fast path ----

local successor, second, successor_place, stored_turn
if action ~= 'join' then
  if action == 'quit' and call('type', lock).ok == 'string' and call('get', lock) == ticket then
    call('del', lock)
  end
  call('zrem', tickets, ticket)
  call('hdel', places, ticket)

  local front = call('zrange', tickets, '0', '1')
  successor, second = front[1], front[2]
  if not successor then
    call('del', places)
    return 0
  end

  local time = call('time')
  now = time[1] * 1e6 + time[2]
  successor_place = call('hget', places, successor) or ''
  stored_turn = call('hget', places, 'turn') or ''

  -- Reserve the free lock for a waiter with a valid place, whose turn has not begun and is not a free one.
  local mailbox, deadline, reserved_ms = match(successor_place, '^(redbolt_mailbox:%x+) (%d+) ([1-9]%d*) $')
  local remaining, since = match(stored_turn, '^([1-9]%d*)( %d+ )')
  local is_due = mailbox and remaining and deadline - now >= 0 and not string.find(stored_turn, successor, 1, true)
  local ends = is_due and format('%d', now + reserved_ms * 1000)
  if ends and #ends > MAX_CHARS_32_BITS and call('set', lock, successor, 'NX', 'PX', reserved_ms) then
    if pcall('publish', mailbox, successor .. ' reserved 0') ~= 0 then
      call('hset', places, 'turn', format('%d', remaining - 1) .. since .. ends .. ' ' .. successor)
      local zeros = match(deadline, '^0*')
      if zeros == '' or action == 'quit' then
        return 1
      end
      if zeros == '00' then
        local door = KEYS[4 + remaining % 2]
        call('zadd', door, '0', '')
        call('pexpire', door, reserved_ms)
      end
      invite(second, remaining - 1)
      return 1
    end
    call('del', lock)
  end
end

-- Every join needs this, and so does a leave that has come this far.
local lock_ttl_ms = call('pttl', lock)

-- ---- join: the fast path ----

local arrival, place_form, lasts_ms = ARGV[3], ARGV[4], ARGV[5]
local has_place = false

-- A newcomer goes behind those who wait, and leaves a distant expiry of the queue alone.
local DISTANT_MS = 50000
local queue_ttl_ms = (arrival == '?' or arrival == '') and call('pttl', tickets)
if queue_ttl_ms and queue_ttl_ms >= DISTANT_MS then
  local time = call('time')
  local seconds, micros = time[1], time[2]
  now = seconds * 1e6 + micros
  local now_text = seconds .. (#micros == 6 and micros or format('%06d', micros))
  local place = format(place_form, now + lasts_ms * 1000)
  local deadline_length = #place - #place_form + #'%d'

  -- A request that is sent again finds its own ticket, which may be the first.
  has_place = deadline_length > MAX_CHARS_32_BITS and call('zadd', tickets, now_text, ticket) == 1

  -- After an eviction the hash is new, and needs an expiry. A second field shows that for less than a PTTL costs.
  if has_place and call('hset', places, ticket, place, 'expires', '') == 2 then
    call('pexpire', places, format('%d', queue_ttl_ms))
  end

  -- At a lock that is held, a newcomer changes nothing for the first. It looks again when the key expires, but within
  -- a second anyway, to confirm its place.
  if has_place and lock_ttl_ms >= 0 then
    return {ok = format('behind %d %s', (lock_ttl_ms < 3000 and lock_ttl_ms or 3000) * 1000, now_text)}
  end
end

-- ---- the general rules ----

-- How long the first waiter has for taking a free lock.
local TURN = 600000

-- A time as it is stored.
local function time_text(time)
  local text = format('%d', time)
  return #text > MAX_CHARS_32_BITS and text or format('%.0f', time)
end

-- The value of the lock's key; false unless that is a string.
local function read_lock()
  return call('type', lock).ok == 'string' and call('get', lock)
end

-- Whether the waiter with this place could take the lock.
local function is_free_for(place)
  local has_key = lock_ttl_ms ~= -2
  local wants_permit = string.sub(place, -2) == ' s'
  if wants_permit then
    return has_key and (tonumber(read_lock()) or 0) > 0
  end
  return not has_key
end

-- Begin the turn of a waiter. `remaining` and `since` are those of the stored turn, as text; nil if there is none.
-- Returns the advice for the waiter and when its turn ends; nothing if its process is gone.
local function begin_turn(waiter, mailbox, reserved_ms, is_free, remaining, since)
  -- After so many turns, and one for each waiter, the lock stays free for a share of the time that they took.
  local TURNS, SHARE, LONGEST_FREE = 16, 1 / 16, 110000
  remaining = tonumber(remaining) or TURNS
  since = since or time_text(now)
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
    since = time_text(now + pause)
  elseif remaining > 0 then
    remaining = remaining - 1
  end
  local ends = now + pause + length
  call('hset', places, 'turn', format('%d %s %s %s', remaining, since, time_text(ends), waiter))
  return advice, ends
end

-- Serve the waiter `first`; while the first loses its place, serve the next. With `is_strict`, a waiter also loses
-- its place by leaving the lock free for its whole turn. `place` and `turn` are nil unless the caller has read them.
-- Returns the ticket that is served, the advice for it, when its turn ends, and whether the lock is free for it;
-- nothing if nobody is left.
local function advance(first, is_strict, place, turn)
  turn = turn or call('hget', places, 'turn') or ''
  local remaining, since, served_until, served = match(turn, '^(%d+) (%d+) (%d+) (.*)')

  repeat
    place = place or call('hget', places, first) or ''
    local mailbox, deadline, reserved_ms = match(place, '^(redbolt_mailbox:%x+) (%d+) (%d+)')
    local is_free = is_free_for(place)
    local ends = first == served and tonumber(served_until)

    -- All that serves the waiters of 0.1.0-3. They do not confirm their places, which have a short number in place of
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
      advice, ends = begin_turn(first, mailbox, reserved_ms, is_free, remaining, since)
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

-- ---- the rest of a leave ----

if action ~= 'join' then
  local first, advice = advance(successor, false, successor_place, stored_turn)
  if not first then
    call('del', places)
    return 0
  end

  -- An attempt ahead can outlast a short free turn that this leave has begun.
  local SHORT_PAUSE = 20000
  local pause = first == successor and action == 'leave' and match(stored_turn, '^0 ') and match(advice, '^first (%d+)')
  if pause and tonumber(pause) < SHORT_PAUSE and match(successor_place, '^%S+ 0') then
    invite(second, tonumber(match(call('hget', places, 'turn'), '^%d+')))
  end
  return 1
end

-- ---- the rest of a join ----

local function lacks_rights()
  local may = redis.acl_check_cmd
  return may and not (may('zrem', tickets, 0) and may('hget', places, 0) and may('zrank', tickets, 0)
    and may('zrange', tickets, 0, 0) and may('pexpire', tickets, 0) and may('hdel', places, 0) and may('type', lock)
    and may('hset', places, 0, 0) and may('del', places) and may('publish', 'redbolt_mailbox:', 0))
end

-- Store the place, and renew the expiry of the queue. A new key gets it at once, as the next command may be refused.
local function take_place()
  local LONGEST_TTL_MS, OUTLIVES_LOCK_MS = 3600000, 60000
  local life = format('%d', math.min(math.max(lock_ttl_ms, 0), LONGEST_TTL_MS) + OUTLIVES_LOCK_MS)
  local place = string.gsub(place_form, '%%d', time_text(now + lasts_ms * 1000))
  call('zadd', tickets, arrival, ticket)
  call('pexpire', tickets, life)
  call('hset', places, ticket, place)
  call('pexpire', places, life)
end

-- The advice for the ticket, which has its place. A waiter behind others looks again when the first one's turn ends,
-- or when the key expires.
local function advise(is_new)
  local LONGEST_PAUSE = 3000000
  local rank = call('zrank', tickets, ticket)
  local is_held = lock_ttl_ms >= 0
  local expires_soon = is_held and lock_ttl_ms * 1000 <= TURN

  local pause = LONGEST_PAUSE
  if is_new and rank > 0 and is_held then
    -- A newcomer at a lock that is held changes nothing for the first.
    if rank == 1 or expires_soon then
      pause = lock_ttl_ms * 1000
    end
  else
    -- A newcomer is not strict with the first: it may have released the lock itself, a moment ago.
    local head = rank == 0 and ticket or call('zrange', tickets, '0', '0')[1]
    local first, advice, ends, is_free = advance(head, not is_new)
    if first == ticket then
      return advice
    elseif now < ends and (is_free or expires_soon) then
      pause = ends - now
    elseif is_held and rank == 1 then
      pause = lock_ttl_ms * 1000
    end
  end
  return format('behind %d', math.min(pause, LONGEST_PAUSE))
end

local checks_rights = string.sub(arrival, 1, 1) == '!'
if checks_rights then
  arrival = string.sub(arrival, 2)
end
local is_new = arrival == '?' or arrival == ''

if not has_place then
  if arrival == '?' and is_free_for(place_form) and not call('zrange', tickets, '0', '0')[1] then
    return {ok = 'free 0 0'}
  elseif checks_rights and lacks_rights() then
    return redis.error_reply('NOQUEUE the user lacks rights for it')
  elseif not is_new and lock_ttl_ms ~= -2 and read_lock() == ticket then
    return {ok = 'reserved 0 ' .. arrival}
  end

  local time = call('time')
  now = time[1] * 1e6 + time[2]
end

if is_new then
  arrival = time_text(now)
end
if not has_place then
  take_place()
end
return {ok = advise(is_new) .. ' ' .. arrival}
