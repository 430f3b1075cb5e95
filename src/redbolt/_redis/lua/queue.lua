-- The queue of the processes that wait for a lock; see redbolt._waiting.server_queue. It is one script, so that the
-- server knows it when a release sends it along by its hash.
-- KEYS[1] the lock's key   KEYS[2] the tickets, by arrival   KEYS[3] for each ticket that sleeps, how to wake it:
-- "mailbox number-of-the-join milliseconds ", with 0 milliseconds if the key is not to be reserved for it. The script of
-- earlier releases needs the number and the last space, and their waiters add a word behind that
-- ARGV[1] what to do   ARGV[2] the ticket
--   join: ARGV[3] its arrival, or nothing for now   ARGV[4] how to wake it, or nothing   ARGV[5] for how many
--     milliseconds the queue outlives the key   reply: the status "reserved", or "place arrival PTTL first-ticket"
--   leave: ARGV[3] microseconds for which the next one leaves the lock free   reply: 1 if others wait, else 0
--   quit: as leave, and a reservation for the ticket is deleted
--   call: empty the queue, make the ticket its first unless it has left, and tell the others to join again   reply: 1
local call, pcall = redis.call, redis.pcall
local lock, tickets, sleepers, action, ticket = KEYS[1], KEYS[2], KEYS[3], ARGV[1], ARGV[2]

if action == 'join' then
  if not redis.setresp then
    return redis.error_reply('NOQUEUE it cannot send notifications')
  end
  local may = ARGV[4] == '' and redis.acl_check_cmd
  if may and not (may('zrem', tickets, 0) and may('hget', sleepers, 0) and may('hgetall', sleepers)
      and may('zrank', tickets, 0) and may('zrange', tickets, 0, 0) and may('pexpire', tickets, 0)
      and may('hdel', sleepers, 0) and may('type', lock)
      and may('hset', sleepers, 0, 0) and may('del', tickets) and may('publish', 'redbolt_mailbox:', 0)) then
    return redis.error_reply('NOQUEUE the user lacks rights for it')
  end
  if ARGV[3] ~= '' and call('type', lock).ok == 'string' and call('get', lock) == ticket then
    return {ok = 'reserved'}
  end
  local arrival, left = ARGV[3], call('pttl', lock)
  if arrival == '' then
    local time = call('time')
    arrival = time[1] .. string.format('%06d', time[2])
  end
  local life = string.format('%d', math.min(math.max(left, 0), 3600000) + ARGV[5])
  call('zadd', tickets, arrival, ticket)
  call('pexpire', tickets, life)
  local place = call('zrank', tickets, ticket)
  if place > 0 and ARGV[4] ~= '' then
    call('hset', sleepers, ticket, ARGV[4])
    call('pexpire', sleepers, life)
  else
    call('hdel', sleepers, ticket)
  end
  return {ok = string.format('%d %s %.0f %.32s', place, arrival, left, call('zrange', tickets, '0', '0')[1])}
end

if action == 'call' then
  local all, is_listed = call('hgetall', sleepers), call('zrank', tickets, ticket)
  call('del', tickets, sleepers)
  if is_listed then
    call('zadd', tickets, 0, ticket)
    call('pexpire', tickets, 60000)
  end
  for i = 1, #all, 2 do
    pcall('publish', string.match(all[i + 1], '^redbolt_mailbox:%x+') or 'redbolt_mailbox:', all[i] .. ' again ')
  end
  return 1
end

local front = call('zrange', tickets, '0', '1')
local was_first = front[1] == ticket
local first = front[was_first and 2 or 1]
call('zrem', tickets, ticket)
if action == 'quit' then
  call('hdel', sleepers, ticket)
  if call('type', lock).ok == 'string' and call('get', lock) == ticket then
    call('del', lock)
  end
end
local pause = ARGV[3] or '0'
while true do
  local sleeper = first and was_first and call('hget', sleepers, first)
  if not sleeper then
    return first and 1 or 0
  end
  call('hdel', sleepers, first)
  local mailbox, lease = string.match(sleeper, '^(redbolt_mailbox:%x+) %d+ (%d+)')
  local reserved = pause == '0' and lease ~= '0' and call('set', lock, first, 'NX', 'PX', lease)
  if pcall('publish', mailbox, first .. (reserved and ' reserved ' or ' first ' .. pause)) ~= 0 then
    return 1
  end
-- Nobody listens: its process is gone.
  call('zrem', tickets, first)
  if reserved then
    call('del', lock)
  end
  first = call('zrange', tickets, '0', '0')[1]
end
