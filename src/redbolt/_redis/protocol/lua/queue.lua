-- Join or leave the server-side queue of processes that wait for a lock; see
-- redbolt._locks.redis.waiting.server_queue. Each waiter is identified by a token, its "ticket". A "turn" is
-- the period for which one process keeps the lock. It begins when the script offers the lock to the first
-- waiter. The script can reserve the lock for that waiter by storing its ticket in the lock's key.
-- All actions share one script, so that it is already cached when a release pipelines it with EVALSHA.
-- KEYS[1]     the lock's key
-- KEYS[2]     a sorted set of the waiters' tickets, scored by arrival time
-- KEYS[3]     a hash with the queue entry of each ticket, and the current turn. A new waiter adds the empty
--             field "expires", which tells later waiters that the hash has a TTL.
-- KEYS[4..5]  leave only: the two wake-up keys; see redbolt._locks.redis.waiting.pipelined_acquire. Each is a
--             sorted set, and is signalled while it has a member. Turns alternate between the two keys, so
--             that the next waiter cannot consume the signal for a slow waiter.
-- ARGV[1]     the action:
--             leave  remove the ticket's queue entry, and notify the next waiter
--             quit   like leave, but also delete the lock's key if it is reserved for the ticket
--             join   add or refresh the ticket's queue entry
-- ARGV[2]     the ticket
-- ARGV[3]     join only: the ticket's arrival time. Empty means now. "?" also means now, but does not join if
--             the lock is free and the queue is empty. A leading "!" requests a permission check.
-- ARGV[4]     join only: the queue entry, with "%d" as a placeholder for its deadline
-- ARGV[5]     join only: the entry's lifetime in milliseconds
-- reply       leave and quit return 1 if other waiters remain, otherwise 0. join returns a status reply with
--             the queue status and the arrival time. A NOQUEUE error means that the queue cannot be used.
--
-- Times are in microseconds, unless a name ends in _ms.
--
-- A queue entry has the format "channel deadline reserved_ms ":
--   channel      the waiter's notification channel
--   deadline     when the entry expires unless it is refreshed
--   reserved_ms  how long to reserve the lock's key for the ticket, or 0 for no reservation
-- The entry ends in "s" if the lock's key is a semaphore's counter of free permits. Leading zeros in the
-- deadline are feature flags. With one zero, the waiter signals a wake-up key when it leaves the queue. With
-- two zeros, it can also block on a wake-up key.
--
-- In a "free turn", the queue leaves the lock free for clients that do not use the queue. The current turn is
-- stored as "remaining since acquire_by ticket":
--   remaining   the number of turns until the next free turn
--   since       the time of the last free turn
--   acquire_by  the deadline by which the waiter must have acquired the lock
--   ticket      whose turn it is
--
-- A queue status is a word and a number, usually a delay. A notification consists of the ticket and a queue
-- status. The word tells the waiter what to do:
--   reserved  the lock's key holds the ticket; replace the ticket with a token to acquire the lock
--   first     try to acquire after the delay
--   watch     try to acquire when the key changes
--   behind    other waiters are ahead; send join again, after the delay at the latest
--   again     join again now
--   free      try to acquire without a queue entry
--   next      block on the wake-up key with this number, then proceed as for "reserved". Sent only to waiters
--             that can block on a wake-up key.
--
-- Time spent in the fast paths of "leave" and "join" delays every waiter of a contended lock. The
-- instruction-count benchmark measures them in its row "server: hot Lock". Two things keep them cheap:
-- - They come first and use only one function of this script, because Lua allocates a closure for every
--   function definition that it executes. If a fast path cannot finish, the general path reuses the values
--   already read.
-- - Times are formatted with "%d", because "%.0f" is much slower. On some servers "%d" is limited to 32 bits,
--   which the script detects from the length of the result.
if not redis.setresp then
  return redis.error_reply('NOQUEUE it cannot send notifications')
end

local try_lua = pcall
local call, pcall, format, match = redis.call, redis.pcall, string.format, string.match
local lock, tickets, entries, action, ticket = KEYS[1], KEYS[2], KEYS[3], ARGV[1], ARGV[2]
local MAX_CHARS_32_BITS = 11
local now  -- the server's clock, once it has been read

-- Tell `waiter` to block on the wake-up key that will be signalled when the current turn ends. `remaining` is
-- the number of turns until the next free turn (see above). If it is 0, no message is sent.
local function assign_wake_up_key(waiter, remaining)
  local entry = waiter and remaining > 0 and call('hget', entries, waiter)
  local channel = entry and match(entry, '^(redbolt_mailbox:%x+) 00')
  local wake_up_key, is_allowed = KEYS[4 + remaining % 2], redis.acl_check_cmd
  if channel and (not is_allowed or select(2, try_lua(is_allowed, 'bzpopmin', wake_up_key, '0')) == true) then
    call('del', wake_up_key)
    pcall('publish', channel, waiter .. (remaining % 2 == 0 and ' next 0' or ' next 1'))
  end
end

-- ---- leave: the fast path ----

local successor, second, successor_entry, stored_turn
if action ~= 'join' then
  if action == 'quit' and call('type', lock).ok == 'string' and call('get', lock) == ticket then
    call('del', lock)
  end
  call('zrem', tickets, ticket)
  call('hdel', entries, ticket)

  local front = call('zrange', tickets, '0', '1')
  successor, second = front[1], front[2]
  if not successor then
    call('del', entries)
    return 0
  end

  local time = call('time')
  now = time[1] * 1e6 + time[2]
  successor_entry = call('hget', entries, successor) or ''
  stored_turn = call('hget', entries, 'turn') or ''

  -- Reserve the lock for the next waiter if the lock is free, the waiter's queue entry is valid, and its turn
  -- has not started yet. Skip this if a free turn is due.
  local channel, deadline, reserved_ms = match(successor_entry, '^(redbolt_mailbox:%x+) (%d+) ([1-9]%d*) $')
  local remaining, since = match(stored_turn, '^([1-9]%d*)( %d+ )')
  local is_due = channel and remaining and deadline - now >= 0 and not string.find(stored_turn, successor, 1, true)
  local acquire_by = is_due and format('%d', now + reserved_ms * 1000)
  if acquire_by and #acquire_by > MAX_CHARS_32_BITS and call('set', lock, successor, 'NX', 'PX', reserved_ms) then
    if pcall('publish', channel, successor .. ' reserved 0') ~= 0 then
      call('hset', entries, 'turn', format('%d', remaining - 1) .. since .. acquire_by .. ' ' .. successor)
      if action == 'quit' then
        return 1
      end
      if match(deadline, '^00') then
        local wake_up_key = KEYS[4 + remaining % 2]
        call('zadd', wake_up_key, '0', '')
        call('pexpire', wake_up_key, reserved_ms)
      end
      assign_wake_up_key(second, remaining - 1)
      return 1
    end
    call('del', lock)
  end
end

-- The "join" action always needs the lock's TTL, and so does a "leave" that did not finish on the fast path.
local lock_ttl_ms = call('pttl', lock)

-- ---- join: the fast path ----

local arrival, entry_format, entry_ttl_ms = ARGV[3], ARGV[4], ARGV[5]
local has_entry = false

-- Append a new waiter to the queue. The queue's TTL needs no refresh while it is at least MIN_QUEUE_TTL_MS.
local MIN_QUEUE_TTL_MS = 50000
local queue_ttl_ms = (arrival == '?' or arrival == '') and call('pttl', tickets)
if queue_ttl_ms and queue_ttl_ms >= MIN_QUEUE_TTL_MS then
  local time = call('time')
  local seconds, micros = time[1], time[2]
  now = seconds * 1e6 + micros
  local now_text = seconds .. (#micros == 6 and micros or format('%06d', micros))
  local entry = format(entry_format, now + entry_ttl_ms * 1000)
  local deadline_length = #entry - #entry_format + #'%d'

  -- A retried request takes the general path, because its ticket is already queued and may be first.
  has_entry = deadline_length > MAX_CHARS_32_BITS and call('zadd', tickets, now_text, ticket) == 1

  -- If the hash was evicted, HSET recreates it without a TTL. HSET then reports two new fields instead of
  -- one, which is cheaper to check than calling PTTL.
  if has_entry and call('hset', entries, ticket, entry, 'expires', '') == 2 then
    call('pexpire', entries, format('%d', queue_ttl_ms))
  end

  -- While the lock is held, the first waiter needs no notification, so reply immediately. The new waiter
  -- checks again when the lock's key expires, or within a second when it refreshes its queue entry.
  if has_entry and lock_ttl_ms >= 0 then
    return {ok = format('behind %d %s', (lock_ttl_ms < 3000 and lock_ttl_ms or 3000) * 1000, now_text)}
  end
end

-- ---- the general path ----

-- How long the first waiter has to acquire a free lock.
local ACQUIRE_TIMEOUT = 600000

-- Format a time as a decimal integer. Fall back to "%.0f" on servers where "%d" is limited to 32 bits.
local function time_text(time)
  local text = format('%d', time)
  return #text > MAX_CHARS_32_BITS and text or format('%.0f', time)
end

-- Return the value of the lock's key, or false if the key does not hold a string.
local function read_lock()
  return call('type', lock).ok == 'string' and call('get', lock)
end

-- Return whether the waiter with this queue entry could acquire the lock now.
local function is_free_for(entry)
  local has_key = lock_ttl_ms ~= -2
  local wants_permit = string.sub(entry, -2) == ' s'
  if wants_permit then
    return has_key and (tonumber(read_lock()) or 0) > 0
  end
  return not has_key
end

-- Start a waiter's turn. `remaining` and `since` are strings from the stored turn, or nil if there is none.
-- Returns the waiter's queue status and its deadline to acquire, or nil if its process no longer listens.
local function begin_turn(waiter, channel, reserved_ms, is_free, remaining, since)
  -- Clients that do not use the queue must not starve. So after TURNS turns, plus one turn per waiter, leave
  -- the lock free for the fraction SHARE of the time that those turns took.
  local TURNS, SHARE, MAX_FREE_TURN = 16, 1 / 16, 110000
  remaining = tonumber(remaining) or TURNS
  since = since or time_text(now)
  local is_free_turn = is_free and remaining == 0

  local status, delay, timeout = 'first 0', 0, ACQUIRE_TIMEOUT
  if is_free_turn then
    delay = math.min(math.floor(math.max(now - since, 0) * SHARE), MAX_FREE_TURN)
    status = format('first %d', delay)
  elseif is_free and reserved_ms ~= '0' and call('set', lock, waiter, 'NX', 'PX', reserved_ms) then
    status, timeout = 'reserved 0', reserved_ms * 1000
  elseif not is_free then
    status, timeout = 'watch 0', 0
  end

  local needs_message = channel and waiter ~= ticket
  if needs_message and pcall('publish', channel, waiter .. ' ' .. status) == 0 then
    if status == 'reserved 0' then
      call('del', lock)
    end
    return nil
  end

  if is_free_turn then
    remaining = TURNS + call('zrank', tickets, call('zrange', tickets, '-1', '-1')[1])
    since = time_text(now + delay)
  elseif remaining > 0 then
    remaining = remaining - 1
  end
  local acquire_by = now + delay + timeout
  call('hset', entries, 'turn', format('%d %s %s %s', remaining, since, time_text(acquire_by), waiter))
  return status, acquire_by
end

-- Give the turn to the waiter `first`. If that waiter has expired or is gone, remove it and try the next.
-- With `is_strict`, also remove a waiter whose turn has run out although the lock is free. `entry` (the queue
-- entry of `first`) and `turn` (the stored turn) are optional: they are read from the hash if they are nil.
-- Returns the ticket whose turn it is, its queue status, its deadline to acquire, and whether it could acquire
-- the lock now. Returns nothing if no waiter is left.
local function advance(first, is_strict, entry, turn)
  turn = turn or call('hget', entries, 'turn') or ''
  local remaining, since, turn_acquire_by, turn_ticket = match(turn, '^(%d+) (%d+) (%d+) (.*)')

  repeat
    entry = entry or call('hget', entries, first) or ''
    local channel, deadline, reserved_ms = match(entry, '^(redbolt_mailbox:%x+) (%d+) (%d+)')
    local is_free = is_free_for(entry)
    local acquire_by = first == turn_ticket and tonumber(turn_acquire_by)

    -- A waiter whose entry was evicted keeps its place for a while, but has no notification channel.
    local MISSING_ENTRY_TTL = 3000000
    if not channel then
      deadline, reserved_ms = acquire_by and acquire_by + MISSING_ENTRY_TTL or now, '0'
    end

    local status
    local has_missed = acquire_by and is_free and now >= acquire_by
    if first ~= ticket and (is_strict and has_missed or now > tonumber(deadline)) then
      pcall('publish', channel or 'redbolt_mailbox:', first .. ' again 0')
    elseif acquire_by and not has_missed then
      status = is_free and format('first %d', math.max(acquire_by - ACQUIRE_TIMEOUT - now, 0)) or 'watch 0'
    else
      status, acquire_by = begin_turn(first, channel, reserved_ms, is_free, remaining, since)
    end

    if status then
      if not channel and not turn_ticket then
        -- The HSET in begin_turn may have created the hash, so give the hash a TTL.
        call('pexpire', entries, math.max(call('pttl', tickets), 1))
      end
      return first, status, acquire_by, is_free
    end

    call('zrem', tickets, first)
    call('hdel', entries, first)
    first = call('zrange', tickets, '0', '0')[1]
    entry = nil
  until not first
end

-- ---- leave: the general path ----

if action ~= 'join' then
  local first, status = advance(successor, false, successor_entry, stored_turn)
  if not first then
    call('del', entries)
    return 0
  end

  -- If a short free turn has just begun, let the second waiter pipeline its acquire already. The acquire
  -- stays blocked on its wake-up key until after the free turn is over.
  local SHORT_FREE_TURN = 20000
  local delay = first == successor and action == 'leave' and match(stored_turn, '^0 ') and match(status, '^first (%d+)')
  if delay and tonumber(delay) < SHORT_FREE_TURN and match(successor_entry, '^%S+ 0') then
    assign_wake_up_key(second, tonumber(match(call('hget', entries, 'turn'), '^%d+')))
  end
  return 1
end

-- ---- join: the general path ----

local function lacks_permissions()
  local is_allowed = redis.acl_check_cmd
  return is_allowed and not (is_allowed('zrem', tickets, 0) and is_allowed('hget', entries, 0)
    and is_allowed('zrank', tickets, 0) and is_allowed('zrange', tickets, 0, 0)
    and is_allowed('pexpire', tickets, 0) and is_allowed('hdel', entries, 0)
    and is_allowed('type', lock) and is_allowed('hset', entries, 0, 0)
    and is_allowed('del', entries) and is_allowed('publish', 'redbolt_mailbox:', 0))
end

-- Store the queue entry, and refresh the queue's TTL. Each key gets its TTL right after it is written,
-- because the server may reject the next command.
local function store_entry()
  local MAX_TTL_MS, TTL_MARGIN_MS = 3600000, 60000
  local ttl_ms = format('%d', math.min(math.max(lock_ttl_ms, 0), MAX_TTL_MS) + TTL_MARGIN_MS)
  local entry = string.gsub(entry_format, '%%d', time_text(now + entry_ttl_ms * 1000))
  call('zadd', tickets, arrival, ticket)
  call('pexpire', tickets, ttl_ms)
  call('hset', entries, ticket, entry)
  call('pexpire', entries, ttl_ms)
end

-- Return the queue status for the caller's ticket, which is already queued. A waiter that is not first checks
-- again at the first waiter's deadline to acquire, or when the key expires.
local function queue_status(is_new)
  local MAX_DELAY = 3000000
  local rank = call('zrank', tickets, ticket)
  local is_held = lock_ttl_ms >= 0
  local expires_soon = is_held and lock_ttl_ms * 1000 <= ACQUIRE_TIMEOUT

  local delay = MAX_DELAY
  if is_new and rank > 0 and is_held then
    -- While the lock is held, a new waiter cannot change whose turn it is, so only compute its delay.
    if rank == 1 or expires_soon then
      delay = lock_ttl_ms * 1000
    end
  else
    -- When a new waiter joins, do not remove the first waiter for missing its turn. The lock may be free only
    -- because the new waiter released it a moment ago.
    local head = rank == 0 and ticket or call('zrange', tickets, '0', '0')[1]
    local first, status, acquire_by, is_free = advance(head, not is_new)
    if first == ticket then
      return status
    elseif now < acquire_by and (is_free or expires_soon) then
      delay = acquire_by - now
    elseif is_held and rank == 1 then
      delay = lock_ttl_ms * 1000
    end
  end
  return format('behind %d', math.min(delay, MAX_DELAY))
end

local checks_permissions = string.sub(arrival, 1, 1) == '!'
if checks_permissions then
  arrival = string.sub(arrival, 2)
end
local is_new = arrival == '?' or arrival == ''

if not has_entry then
  if arrival == '?' and is_free_for(entry_format) and not call('zrange', tickets, '0', '0')[1] then
    return {ok = 'free 0 0'}
  elseif checks_permissions and lacks_permissions() then
    return redis.error_reply('NOQUEUE the user lacks the queue permissions')
  elseif not is_new and lock_ttl_ms ~= -2 and read_lock() == ticket then
    return {ok = 'reserved 0 ' .. arrival}
  end

  local time = call('time')
  now = time[1] * 1e6 + time[2]
end

if is_new then
  arrival = time_text(now)
end
if not has_entry then
  store_entry()
end
return {ok = queue_status(is_new) .. ' ' .. arrival}
