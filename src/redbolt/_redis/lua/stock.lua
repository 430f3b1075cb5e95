-- How the scripts of a stock begin. Their reply is a word and its details, or LONG if only the receipt has room for them.
-- LOCKED: a lock is held. "BAD n": key n holds something else. "PARTLY error": a write has failed in spite of the checks.
-- The receipt has "number answer" of the last call of one sender. So a copy of that call gets the same answer, and a late
-- copy of an earlier one does nothing.
-- Creating a function costs as much as a command, and more for each variable that it refers to. So the two that each
-- call needs refer to none, and `tools` creates the others when they are needed.
-- Redis 5 and 6 let a script write behind TIME only after this call.
local _ = redis.replicate_commands and redis.replicate_commands()
-- Record the answer, and return the reply. It precedes the writes, so it is what fails on a server that is out of memory.
local function answer(text)
  redis.call('set', KEYS[1], ARGV[#ARGV] .. ' ' .. text, 'PX', '600000')
  return #text < 190 and text or 'LONG'
end
-- Run a command behind `answer`.
local function write(...)
  local reply = redis.pcall(...)
  if type(reply) == 'table' and reply.err then
    redis.call('set', KEYS[1], ARGV[#ARGV] .. ' PARTLY ' .. reply.err, 'PX', '600000')
    error(reply)
  end
  return reply
end
local function tools()
-- include stock_names.lua
-- include stock_holds.lua
-- include stock_orders.lua
  return {
    log = log, count_purchase = count_purchase, load = load, save = save, repeated = repeated, hold = hold,
    release = release, put_back = put_back, expired = expired, share = share, latest = latest
  }
end
-- include stock_names.lua
local T
local earlier = call('get', RECEIPT)
if earlier then
  local last = tonumber(string.sub(earlier, 1, #number))
  if last >= tonumber(number) then
-- It is written again, since WAIT waits only for what its own connection has written.
    return last == tonumber(number) and answer(string.sub(earlier, #number + 2)) or 'LATE'
  end
elseif redis.acl_check_cmd then
-- The first call of a sender checks the rights, so that no missing one stops a script between two writes.
  for _, command in ipairs({'incrby', 'decrby', 'hset', 'hdel', 'zadd', 'zrem', LOG ~= HOLDS and 'xadd' or nil}) do
    local count = ({hset = 2, zadd = 2, xadd = 3})[command] or 1
    if not redis.acl_check_cmd(command, HOLDS, unpack({'1', '1', '1'}, 1, count)) then
      return {err = "NOPERM this user has no permissions to run the '" .. command .. "' command"}
    end
  end
end
if LOG ~= HOLDS then
  local kind = call('type', LOG).ok
  if kind ~= 'stream' and kind ~= 'none' then
    return answer('BAD 6')
  end
end
