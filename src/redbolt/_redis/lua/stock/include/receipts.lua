-- How a change is made exactly once. An answer is a word and its details. Any change can answer:
--   LONG          only the receipt has room for the answer
--   LATE          this is a late copy of an earlier call
--   LOCKED        the lock of an article is held
--   BAD i         the key of article i holds no count; with 0, that of the log holds no stream
--   FULL i        the count of article i would be too large
--   PARTLY error  a write has failed in spite of the checks

-- Record the answer, and return the reply. It precedes the writes, so it is what fails on a server that is out of memory.
local function answer(text)
  redis.call('set', KEYS[1], ARGV[1] .. ' ' .. text, 'PX', '600000')
  if #text >= 190 or string.find(text, '"', 1, true) then
    return 'LONG'
  end
  return text
end

-- Run a command behind `answer`.
local function write(...)
  local reply = redis.pcall(...)
  if type(reply) == 'table' and reply.err then
    redis.call('set', KEYS[1], ARGV[1] .. ' PARTLY ' .. reply.err, 'PX', '600000')
    error(reply)
  end
  return reply
end

-- The reply to a call that must not run: it is a copy, or it would stop between two writes. Else nil.
-- `ends_order`: the call needs hardly any memory if its order is known.
local function check_call(call, ends_order)
  -- Redis 5 and 6 let a script write behind TIME only after this.
  if redis.replicate_commands then
    redis.replicate_commands()
  end

  -- A server that is out of memory lets a script go on that has begun to write. This deletes nothing.
  if ends_order and redis.call('get', call.record) then
    redis.pcall('zrem', call.holds, '')
  end

  local receipt = redis.call('get', KEYS[1])
  if receipt then
    local number, last = tonumber(ARGV[1]), tonumber(string.sub(receipt, 1, 15))
    if last > number then
      return 'LATE'
    elseif last == number then
      -- It is written again, since WAIT waits only for what its own connection has written.
      return answer(string.sub(receipt, 17))
    end
  end

  if redis.acl_check_cmd and (not receipt or call.options.inspects) then
    local arities = {incrby = 1, decrby = 1, hset = 2, hdel = 1, zadd = 2, zrem = 1, xadd = call.log and 3 or nil}
    for command, arity in pairs(arities) do
      if not redis.acl_check_cmd(command, call.holds, unpack({'1', '1', '1'}, 1, arity)) then
        return {err = "NOPERM this user has no permissions to run the '" .. command .. "' command"}
      end
    end
  end

  local kind = call.log and redis.call('type', call.log).ok
  if kind and kind ~= 'stream' and kind ~= 'none' then
    return answer('BAD 0')
  end
end

-- Add an event to the log, if there is one. `ends` is a time or nil; further fields and their values may follow.
local function log(call, event, id, cart, customer, ends, ...)
  if call.log then
    local ends_text = ends and string.format('%d', ends) or ''
    write('xadd', call.log, '*', 'event', event, 'id', id, 'cart', cart, 'customer', customer, 'until', ends_text, ...)
  end
end
