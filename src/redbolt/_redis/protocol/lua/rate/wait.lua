-- Part of rate.lua. Decide whether a process's first waiter books a future time now, or retries after a
-- delay.
-- ARGV[3]  the longest acceptable wait
-- ARGV[4]  how long the process has already waited
-- ARGV[5]  the process's token
-- ARGV[6]  the key that records which process may book next (the "claim"; see below)
--
-- A booking remains if its process is killed, and no new call can be booked before it. So calls are booked at
-- most HORIZON ahead. Of the processes that cannot book yet, the one that has waited longest holds the
-- "claim", which stops later waiters from booking first.
-- The claim's key is not declared in KEYS and errors on it are ignored, because the ACL user may have access
-- only to the limiter's key.
local HORIZON, MAX_DELAY, DELAY_BEHIND_CLAIM, CLAIM_MS = 1500000, 400000, 100000, '1000'
local waited, token, claim = tonumber(ARGV[4]), ARGV[5], ARGV[6]
local held = redis.pcall('zrange', claim, '0', '0', 'WITHSCORES')
local has_claims = type(held) == 'table' and not held.err
local holder = has_claims and held[1]

-- A call that fits immediately does not check the claim, so small calls could starve a large call (a call
-- that has a weight above 1 or uses a quota). The large call therefore adds a zero-weight placeholder
-- booking, dated when its claim expires. That forces small calls to wait, and waiting calls respect the
-- claim.
local function add_placeholder()
  local now, latest, sum, _, setback, longest, longest_until, own_longest = unpack(logs[1])
  local at = now + 1000 * CLAIM_MS
  if latest >= at then
    return
  end

  local last = call('zrange', KEYS[1], '-2', '-1')
  if #last == 2 and unpack_from('>d', last[1], 9) == sum then
    call('zremrangebyrank', KEYS[1], '-1', '-1')
  end
  call('zadd', KEYS[1], format('%d', sum), struct.pack(MEMBER_FORMAT, at, sum, now, setback, longest, longest_until))
  call('pexpire', KEYS[1], format('%d', CLAIM_MS + math.max(longest, own_longest) / 1000 + 2))
end

if wait > 0 and wait <= tonumber(ARGV[3]) then
  local until_horizon = wait - HORIZON
  local is_large = logs[1][4] > 1 or #KEYS > 1
  if holder and holder ~= token and tonumber(held[2]) <= timestamp - waited then
    delay = math.min(wait, math.max(until_horizon, DELAY_BEHIND_CLAIM), MAX_DELAY)
  elseif until_horizon > 0 then
    if has_claims then
      redis.pcall('del', claim)
      has_claims = redis.pcall('zadd', claim, format('%d', timestamp - waited), token) == 1
      redis.pcall('pexpire', claim, CLAIM_MS)
    end
    if has_claims and is_large then
      add_placeholder()
    end
    -- If the claim's key is inaccessible, a large call eventually books beyond HORIZON to avoid starvation.
    if has_claims or not is_large or waited < HORIZON then
      delay = math.min(until_horizon, MAX_DELAY)
    end
  end
  books = not delay
end
if holder == token and not delay then
  redis.pcall('del', claim)
end
