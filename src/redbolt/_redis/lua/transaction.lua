-- How transaction_commit and transaction_run begin: nothing is written twice, without the locks, or over a change.
-- KEYS the keys of the locks, the receipt, then the keys to write
-- ARGV[1] the number of this commit under its token, from 1   ARGV[2] how many locks there are
-- ARGV[3] the checks, each as "3:G:digest ": the number of a key, what reads it, and the expected reply, which is
-- nothing, a number of up to 15 digits, or 16 digits of its SHA-1
-- then for each lock: its token, the channel of a reentrant lock or nothing, the next holder's token or nothing, and
-- the next holder's lease in milliseconds   then the fields and members of the checks
-- reply: the status DONE, LOST, "CHANGED number of the key" or "FAILED number of the command, error"
-- The receipt keeps the reply for 20 s, for a commit that is sent again or arrives late.
-- Redis 5 and 6 let a script write behind PTTL only after this call.
local _ = redis.replicate_commands and redis.replicate_commands()
local call, pcall, locks = redis.call, redis.pcall, tonumber(ARGV[2])
local receipt, signature = KEYS[locks + 1], ARGV[4] .. ' ' .. ARGV[1] .. ' '
local earlier = pcall('get', receipt)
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
    return {ok = 'LOST'}
  end
end
-- The locks stay held after a refusal, so the receipt has to stop a late copy of this commit.
local function refuse(outcome)
  pcall('set', receipt, signature .. outcome, 'PX', math.max(20000, call('pttl', KEYS[1])))
  return {ok = outcome}
end
local at, is_string = 4 + 4 * locks, {}
for number, reader, digest in string.gmatch(ARGV[3], '(%d+):(%a):(%x*)') do
  local key, value = KEYS[tonumber(number)], nil
  if reader == 'G' then
    value, is_string[key] = pcall('get', key), true
  elseif reader == 'T' then
    value = call('type', key).ok
  else
    value, at = pcall(reader == 'H' and 'hget' or 'sismember', key, ARGV[at]), at + 1
  end
  value = value and tostring(value)
  if value and #digest == 16 then
    value = string.sub(redis.sha1hex(value), 1, 16)
  end
  if value ~= (digest ~= '' and digest) then
    return refuse('CHANGED ' .. number)
  end
end
-- What SET needs to keep the time to live. Redis 5 does not know KEEPTTL, nor setresp.
local function kept(key)
  if redis.setresp then
    return 'KEEPTTL'
  end
  local left = call('pttl', key)
  if left >= 0 then
    return 'PX', math.max(left, 1)
  end
end
