-- How transaction_commit and transaction_run begin: nothing is written twice, without the locks, or over a change.
-- KEYS the keys of the locks, the receipt, then the keys to write
-- ARGV[1] the number of this commit under its token, from 1   ARGV[2] how many locks there are
-- ARGV[3] the checks, each as "3:G:digest ": the number of a key, what reads it, and the expected reply, which is
-- nothing, a number of up to 15 digits, or 16 digits of its SHA-1. P expects 1 for a key that exists. With "?" behind
-- it, the key may also have expired
-- then for each lock: its token, the channel of a reentrant lock or nothing, the next holder's token or nothing, and
-- the next holder's lease in milliseconds   then the fields and members of the checks
-- reply: the status DONE, LOST, "CHANGED number of the key" or "FAILED number of the command or 0, error"
-- The receipt keeps the reply for 20 s, for a commit that is sent again or arrives late. If it cannot be read or written,
-- a refusal says nothing about those copies, and begins with UNRECORDED.
-- Redis 5 and 6 let a script write behind PTTL only after this call.
local _ = redis.replicate_commands and redis.replicate_commands()
local try, call, pcall, locks = pcall, redis.call, redis.pcall, tonumber(ARGV[2])
local function fault(reply)
  return type(reply) == 'table' and reply.err
end
local receipt, signature = KEYS[locks + 1], ARGV[4] .. ' ' .. ARGV[1] .. ' '
local earlier = pcall('get', receipt)
-- The user of a reentrant lock may lack GET. Since Redis 7.0, this reads the receipt as well.
if fault(earlier) then
  earlier = pcall('set', receipt, '', 'NX', 'GET', 'PX', 20000)
end
local doubt = fault(earlier) and 'UNRECORDED ' or ''
if type(earlier) ~= 'string' then
  earlier = ''
elseif string.sub(earlier, 1, #ARGV[4] + 1) == ARGV[4] .. ' ' then
  local number, outcome = string.match(earlier, '^(%d+) ([^\n]*)', #ARGV[4] + 2)
  if tonumber(number) >= tonumber(ARGV[1]) then
-- WAIT waits only for what its own connection has written, and this may be a new one.
    pcall('set', receipt, earlier, 'PX', 20000)
    return {ok = outcome}
  end
end
for i = 1, locks do
  local token = ARGV[4 * i]
  local held = ARGV[4 * i + 1] == '' and pcall('get', KEYS[i]) == token
    or ARGV[4 * i + 1] ~= '' and pcall('hexists', KEYS[i], token) == 1
  if not held then
    return {ok = doubt .. 'LOST'}
  end
end
-- The locks stay held after a refusal, so the receipt has to stop a late copy of this commit.
local function refuse(outcome)
  local reply = pcall('set', receipt, signature .. outcome, 'PX', math.max(20000, call('pttl', KEYS[1])))
  return {ok = (fault(reply) and 'UNRECORDED ' or doubt) .. outcome}
end
local at, is_string = 4 + 4 * locks, {}
for number, reader, digest, may_expire in string.gmatch(ARGV[3], '(%d+):(%a):(%x*)(%??)') do
  local key, value = KEYS[tonumber(number)], nil
  if reader == 'G' then
    value, is_string[key] = pcall('get', key), true
  elseif reader == 'P' then
    value = call('pttl', key) ~= -2 and 1
  else
    value, at = pcall(reader == 'H' and 'hget' or 'sismember', key, ARGV[at]), at + 1
  end
  value = value and tostring(value)
  if value and #digest == 16 then
    value = string.sub(redis.sha1hex(value), 1, 16)
  end
  if value ~= (digest ~= '' and digest) and (may_expire == '' or call('pttl', key) ~= -2) then
    return refuse('CHANGED ' .. number)
  end
end
-- The time to live of a key, as a command takes it; false if it has none. Numbers in Lua are exact up to 2^53, and a
-- larger one must not be rounded up: the time of its end would overflow.
local function life(key)
  local left = call('pttl', key)
  return left >= 0 and string.format('%.0f', left < 2 ^ 53 and math.max(left, 1) or left - 4096)
end
-- What SET needs to keep the time to live. Redis 5 does not know KEEPTTL, nor setresp.
local function kept(key)
  if redis.setresp then
    return 'KEEPTTL'
  elseif life(key) then
    return 'PX', life(key)
  end
end
