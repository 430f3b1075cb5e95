-- How transaction_commit and transaction_run end, after they have deleted the locks: each goes to its next holder, or
-- stays free. What is written stays, also if this user may not publish: hence pcall.
for i = 1, locks do
  local channel, successor, lease = ARGV[4 * i + 1], ARGV[4 * i + 2], ARGV[4 * i + 3]
  if successor ~= '' and channel == '' then
    call('set', KEYS[i], successor, 'PX', lease)
  elseif successor ~= '' then
    call('hset', KEYS[i], successor, 1)
    call('pexpire', KEYS[i], lease)
  elseif channel ~= '' then
    redis.pcall('publish', channel, 0)
  end
end
return {ok = 'DONE'}
