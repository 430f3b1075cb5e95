-- Decide whether the first waiter of a process books now, or asks again after a pause.
-- ARGV[3] the longest wait   ARGV[4] how long its process has waited   ARGV[5] its token   ARGV[6] the key of the claim
-- A booking outlives a process that is killed, so it lies beyond the horizon only if it is one of the next two.
-- Of those who cannot book, the one who has waited longest holds the claim, and later ones do not book before it.
-- The claim's key is not declared, and errors about it are ignored: a user may have rights only for the limiter's key.
local HORIZON, LONGEST_PAUSE, PAUSE_BEHIND_CLAIM, CLAIM_MS = 1500000, 400000, 100000, '1000'
local waited, token, claim = tonumber(ARGV[4]), ARGV[5], ARGV[6]
local held = redis.pcall('zrange', claim, '0', '0', 'WITHSCORES')
local has_claims = type(held) == 'table' and not held.err
local holder = has_claims and held[1]

if wait > 0 and wait <= tonumber(ARGV[3]) then
  local previous = call('zrange', KEYS[1], '-2', '-2')[1]
  local until_near = previous and math.min(wait - HORIZON, unpack_from('>d', previous) - logs[1][1]) or 0
  if holder and holder ~= token and tonumber(held[2]) <= stamp - waited then
    pause = math.min(wait, math.max(until_near, PAUSE_BEHIND_CLAIM), LONGEST_PAUSE)
  elseif until_near > 0 then
    if has_claims then
      redis.pcall('del', claim)
      has_claims = redis.pcall('zadd', claim, format('%d', stamp - waited), token) == 1
      redis.pcall('pexpire', claim, CLAIM_MS)
    end
    -- Without claims, only a booking keeps a waiter from starving.
    if has_claims or waited < HORIZON then
      pause = math.min(until_near, LONGEST_PAUSE)
    end
  end
  books = not pause
end
if holder == token and not pause then
  redis.pcall('del', claim)
end
