-- Decide whether the first waiter of a process books now, or asks again after a pause.
-- ARGV[3] the longest wait   ARGV[4] how long its process has waited   ARGV[5] its token   ARGV[6] the key of the claim
-- A booking outlives a process that is killed, and no call is booked before it. So none lies beyond the horizon.
-- Of those who cannot book, the one who has waited longest holds the claim, and later ones do not book before it.
-- The claim's key is not declared, and errors about it are ignored: a user may have rights only for the limiter's key.
local HORIZON, LONGEST_PAUSE, PAUSE_BEHIND_CLAIM, CLAIM_MS = 1500000, 400000, 100000, '1000'
local waited, token, claim = tonumber(ARGV[4]), ARGV[5], ARGV[6]
local held = redis.pcall('zrange', claim, '0', '0', 'WITHSCORES')
local has_claims = type(held) == 'table' and not held.err
local holder = has_claims and held[1]

-- A call that finds room does not look at the claim. So a large one also keeps a booking without a weight, as far ahead
-- as its claim lasts: smaller calls then have to wait, and find the claim.
local function keep_place()
  local now, latest, sum, _, setback, longest, lapses, own = unpack(logs[1])
  local at = now + 1000 * CLAIM_MS
  if latest >= at then
    return
  end

  local last = call('zrange', KEYS[1], '-2', '-1')
  if #last == 2 and unpack_from('>d', last[1], 9) == sum then
    call('zremrangebyrank', KEYS[1], '-1', '-1')
  end
  call('zadd', KEYS[1], format('%d', sum), struct.pack(FORM, at, sum, now, setback, longest, lapses))
  call('pexpire', KEYS[1], format('%d', CLAIM_MS + math.max(longest, own) / 1000 + 2))
end

if wait > 0 and wait <= tonumber(ARGV[3]) then
  local until_near = wait - HORIZON
  local is_large = logs[1][4] > 1 or #KEYS > 1
  if holder and holder ~= token and tonumber(held[2]) <= stamp - waited then
    pause = math.min(wait, math.max(until_near, PAUSE_BEHIND_CLAIM), LONGEST_PAUSE)
  elseif until_near > 0 then
    if has_claims then
      redis.pcall('del', claim)
      has_claims = redis.pcall('zadd', claim, format('%d', stamp - waited), token) == 1
      redis.pcall('pexpire', claim, CLAIM_MS)
    end
    if has_claims and is_large then
      keep_place()
    end
    -- Without claims, only a booking keeps a large call from starving.
    if has_claims or not is_large or waited < HORIZON then
      pause = math.min(until_near, LONGEST_PAUSE)
    end
  end
  books = not pause
end
if holder == token and not pause then
  redis.pcall('del', claim)
end
