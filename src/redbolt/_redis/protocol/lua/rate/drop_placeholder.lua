-- Part of rate.lua. A large call that waits adds a zero-weight placeholder booking, so that smaller calls
-- cannot starve it. Remove that placeholder, unless another process holds the claim (the right to book next).
-- In "leave" mode, also release the claim. See wait.lua for details and for the arguments.
local held = redis.pcall('zrange', ARGV[6], '0', '0')
if not held.err and (held[1] or ARGV[5]) == ARGV[5] then
  local last = call('zrange', KEYS[1], '-2', '-1')
  local before = #last == 2 and unpack_from('>d', last[1], 9) or 0
  if last[1] and unpack_from('>d', last[#last], 9) == before then
    call('zremrangebyrank', KEYS[1], '-1', '-1')
  end
  if mode == 'leave' then
    redis.pcall('del', ARGV[6])
  end
end
